//! The `Auth` service, which every node and master serves.

use catena_proto::access::{ADMIN_ROLE, Identity};
use catena_proto::wire;
use tonic::{Request, Response, Status};

use crate::certificate::unix_seconds;
use crate::{Caller, Security};

/// The `Auth` service of a process.
#[derive(Clone, Debug)]
pub struct AuthService(pub Security);

#[tonic::async_trait]
impl wire::auth_server::Auth for AuthService {
    async fn who_am_i(
        &self,
        request: Request<wire::WhoAmIRequest>,
    ) -> Result<Response<wire::WhoAmIResponse>, Status> {
        let caller = Caller::of(&request);
        let mut response = wire::WhoAmIResponse {
            auth: self.0.auth().to_string(),
            tls: caller.is_tls(),
            ..wire::WhoAmIResponse::default()
        };
        // Invalid credentials are reported in every mode, so that they can be tested in advance.
        let principal = caller.principal().map_err(|why| why.to_status())?;
        let identity = principal.map(|principal| principal.identity);
        response.identity = identity
            .as_ref()
            .map(Identity::to_string)
            .unwrap_or_default();
        match (identity, self.0.table()) {
            (Some(Identity::Admin(_)), _) => response.roles.push(ADMIN_ROLE.to_owned()),
            (Some(Identity::User(name)), Some(table)) => {
                if let Some(user) = table.users.get(&name) {
                    response.roles = user.roles.iter().map(ToString::to_string).collect();
                    response.grants = table.grants_of(user).map(Into::into).collect();
                }
            }
            _ => {}
        }
        Ok(Response::new(response))
    }

    async fn security_status(
        &self,
        _: Request<wire::SecurityStatusRequest>,
    ) -> Result<Response<wire::SecurityStatusResponse>, Status> {
        let (security, metrics) = (&self.0, self.0.metrics());
        let keyring = security.keyring();
        let loaded = keyring.iter().flat_map(|keyring| &keyring.loaded);
        let certificates = loaded.map(|(source, info)| wire::LoadedCertificate {
            source: (*source).to_owned(),
            subject: info.subject.clone(),
            issuer: info.issuer.clone(),
            key: info.key.to_bytes().to_vec().into(),
            expires_at_s: unix_seconds(info.not_after),
        });
        let alarms = security
            .alarms()
            .into_iter()
            .map(|alarm| wire::SecurityAlarm {
                name: alarm.name.to_owned(),
                detail: alarm.detail,
            });
        let replaced = security.replaced_keys().into_iter();
        Ok(Response::new(wire::SecurityStatusResponse {
            tls: security.tls().to_string(),
            auth: security.auth().to_string(),
            access_version: security.table().map(|table| table.version.into()),
            certificates: certificates.collect(),
            alarms: alarms.collect(),
            plaintext_connections: u64::try_from(metrics.plaintext_connections.get()).unwrap_or(0),
            denied: metrics.denied.get(),
            replaced_keys: replaced.map(|key| key.to_bytes().to_vec().into()).collect(),
        }))
    }
}
