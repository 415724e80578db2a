//! The access of an etcd client to a node: its certificate or token, and the grants of that user.

use std::sync::Arc;
use std::time::Duration;

use catena_chainnode::runtime::Remote;
use catena_etcd::{
    Account, AccountCheck, Authenticator, Need, {self as etcd},
};
use catena_proto::access::{Action, Identity};
use catena_proto::errors::Refusal;
use catena_proto::op::{Command, WriteOp};
use catena_proto::range::KeyRange;
use catena_security::{AuthMode, Caller, Security, TlsMode, check_writes_within};
use catena_transport::Credentials;

use super::accounts::Changer;
use crate::serve::user_rates::UserRates;

/// The credentials of one connection.
pub(super) struct Access<'a> {
    pub(super) security: &'a Security,
    pub(super) rates: &'a UserRates,
    pub(super) credentials: &'a Credentials,
    pub(super) namespace: &'a Arc<str>,
    pub(super) changer: &'a Arc<Changer>,
}

struct User {
    security: Security,
    rates: UserRates,
    caller: Caller,
}

impl etcd::Credentials for Access<'_> {
    fn caller(&self, token: Option<&[u8]>) -> Result<Option<Arc<dyn etcd::Caller>>, Refusal> {
        if self.security.tls() == TlsMode::Off {
            return Ok(None);
        }
        let caller = self.credentials.caller(token)?;
        if self.security.auth() == AuthMode::Off {
            return Ok(None);
        }
        let (security, rates) = (self.security.clone(), self.rates.clone());
        Ok(Some(Arc::new(User {
            security,
            rates,
            caller,
        })))
    }

    fn authenticator(&self) -> Option<Authenticator> {
        if self.security.auth() == AuthMode::Off {
            return None;
        }
        let (credentials, namespace) = (self.credentials.clone(), Arc::clone(self.namespace));
        Some(Box::new(move |user, password| {
            Box::pin(async move { credentials.authenticate(&namespace, &user, password).await })
        }))
    }

    fn account(&self, token: Option<&[u8]>) -> AccountCheck {
        let (security, credentials) = (self.security.clone(), self.credentials.clone());
        let (token, changer) = (token.map(<[u8]>::to_vec), Arc::clone(self.changer));
        Box::new(move || {
            let has_tls = security.tls() != TlsMode::Off;
            let caller = has_tls.then(|| credentials.caller(token.as_deref()));
            let caller = caller.transpose()?;
            Ok(Account {
                identity: caller.and_then(|caller| caller.data_identity().cloned()),
                table: security.table().unwrap_or_default(),
                is_checked: security.auth() != AuthMode::Off,
                changer: Arc::<Changer>::clone(&changer),
            })
        })
    }

    fn remote(&self) -> Remote {
        self.credentials.remote()
    }

    fn is_tls(&self) -> bool {
        self.credentials.is_tls()
    }
}

impl etcd::Caller for User {
    fn check(&self, need: Need<'_>) -> Result<(), Refusal> {
        let check = |action: Action<'_>| self.caller.permissions().check(action);
        match need {
            Need::Read(range) => check(Action::Scan(range)),
            Need::Write(key) => check(Action::Command(&Command::Write {
                key: key.to_vec().into(),
                op: WriteOp::Delete,
            })),
            Need::Delete(range) => check(Action::DeleteRange(range)),
            Need::UseSome(range) if !self.caller.readable(range).is_empty() => Ok(()),
            Need::UseSome(range) | Need::WriteSome(range) => {
                check_writes_within(&self.caller, range)
            }
        }
    }

    fn reads_all(&self, range: &KeyRange) -> bool {
        self.caller.readable(range) == std::slice::from_ref(range)
    }

    fn grants_version(&self) -> u64 {
        self.security.revision()
    }

    fn user(&self) -> Option<&Identity> {
        self.caller.data_identity()
    }

    fn charge_rates(&self, requests: u64, bytes: u64) {
        self.rates.charge(&self.caller, requests, bytes);
    }

    fn rate_delay(&self) -> Option<Duration> {
        self.rates.delay(&self.caller)
    }
}
