//! Creates and revokes tokens, and checks that no node accepts one after it has reported a table
//! with the revocation.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: pauses between rounds, and limits requests"
)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use catena_proto::access::{AccessChange, AccessVersion, Name, Token};
use catena_proto::wire::auth_client::AuthClient;
use catena_proto::wire::kv_client::KvClient;
use catena_proto::wire::{GetRequest, WhoAmIRequest};
use futures::future::join_all;
use tonic::Code;

use super::users::{PROBE, new_token, user};
use super::{Journal, REQUEST_TIMEOUT, ROUND_PAUSE, Secured, ensure, eventually, name, pki};
use crate::live::nemesis::Kind;
use crate::live::run::Plan;
use crate::live::testbed::Member;

/// The name of a revocation in the summary.
pub(super) const REVOCATION: &str = "revocation";
/// The number of revoked tokens that are still tried. A node that falls back by a few versions of
/// the table accepts one of them.
const TOKENS_TRIED_MAX: usize = 2;
/// Pause between two tries of the revoked tokens.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
/// The faults after which a node may have an older table than it once stored.
const DATA_LOSS: [Kind; 4] = [Kind::Emptied, Kind::OldDisk, Kind::DiskLies, Kind::BitFlip];

/// A revoked token.
#[derive(Clone, Debug)]
pub(super) struct Revoked {
    pub(super) token: Token,
    /// A version of the table that lacks the token.
    pub(super) version: AccessVersion,
    refused_by: BTreeSet<Member>,
}

/// The newest revoked tokens, and the results of trying them.
#[derive(Debug, Default)]
pub(super) struct Revocations {
    /// Oldest first.
    pub(super) newest: VecDeque<Revoked>,
    /// The newest version that each node has reported as stored.
    stored: BTreeMap<Member, AccessVersion>,
    pub(super) refusals: u64,
    /// The first case of a node that accepted a token after it had reported its revocation.
    pub(super) violation: Option<String>,
}

/// A node's response to a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reception {
    Accepted,
    Refused,
    /// The node did not decide, for this reason.
    Undecided(String),
}

impl Revocations {
    /// Records the response to a revoked token from a node that had reported `reported` before.
    fn record(
        &mut self,
        node: Member,
        reported: Option<AccessVersion>,
        revoked: &Revoked,
        reception: &Reception,
    ) {
        let Some(reported) = reported.filter(|reported| *reported >= revoked.version) else {
            return;
        };
        match reception {
            Reception::Accepted => {
                let version = revoked.version;
                self.violation.get_or_insert(format!(
                    "{node} reported table {reported}, and then accepted a token that {version} \
                     revokes"
                ));
            }
            Reception::Refused => {
                self.refusals += 1;
                let same = self
                    .newest
                    .iter_mut()
                    .filter(|entry| entry.token == revoked.token);
                same.for_each(|entry| entry.refused_by.extend([node]));
            }
            Reception::Undecided(_) => {}
        }
    }
}

impl Secured<'_> {
    /// Revokes one token after another, until `until` or the first failure. A revocation is
    /// complete when every node has refused its token.
    pub(super) async fn revoke_until(&self, until: Instant, journal: &Journal<'_>) {
        let all_refused = || async {
            let revocations = self.revocations.lock();
            let newest = revocations.newest.back();
            self.nodes().try_for_each(|node| {
                let has_refused = newest.is_some_and(|entry| entry.refused_by.contains(&node));
                ensure(has_refused, || format!("{node} has not refused the token"))
            })
        };
        for keeps_user in [true, false].into_iter().cycle() {
            let text = if keeps_user {
                "a token is revoked"
            } else {
                "a user is removed"
            };
            let operation = async {
                // Without masters, only the revocation from before their removal can be checked.
                if !self.has_masters() {
                    return eventually(all_refused).await;
                }
                let (user, _) = self.add_and_revoke(keeps_user).await?;
                eventually(all_refused).await?;
                if keeps_user {
                    // A long run would fill the table.
                    self.change(&AccessChange::RemoveUser(user)).await?;
                }
                Ok(())
            };
            let is_done = journal.record(REVOCATION, text, operation).await;
            if !is_done || !self.has_masters() || Instant::now() + ROUND_PAUSE > until {
                break;
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        // The tokens are tried for as long as this runs.
        tokio::time::sleep_until(until.into()).await;
    }

    /// Creates a user, waits until a node accepts the token, and revokes the token or removes the
    /// user. Returns the user and the version of the revocation.
    pub(super) async fn add_and_revoke(
        &self,
        keeps_user: bool,
    ) -> Result<(Name, AccessVersion), String> {
        let token = new_token()?;
        // A unique name keeps a delayed request of an earlier round from affecting this one.
        let probe = name(&format!("{PROBE}-{}", token.digest().short()));
        let add = AccessChange::AddUser(probe.clone(), user(Some(PROBE), &token));
        self.change(&add).await?;
        let is_accepted = || async {
            let all = join_all(self.nodes().map(|node| self.try_token(node, &token))).await;
            ensure(all.contains(&Reception::Accepted), || {
                format!("no node accepts a new token: {all:?}")
            })
        };
        eventually(is_accepted).await?;
        let revoke = if keeps_user {
            AccessChange::RemoveFromUser(probe.clone(), user(None, &token))
        } else {
            AccessChange::RemoveUser(probe.clone())
        };
        let version = self.change(&revoke).await?;
        let newest = &mut self.revocations.lock().newest;
        newest.push_back(Revoked {
            token,
            version,
            refused_by: BTreeSet::new(),
        });
        if newest.len() > TOKENS_TRIED_MAX {
            newest.pop_front();
        }
        Ok((probe, version))
    }

    /// Tries the revoked tokens on every node, until the future is dropped.
    pub(super) async fn probe_revoked(&self, plan: &Plan) -> ! {
        let keeps_data = !plan.kinds.iter().any(|kind| DATA_LOSS.contains(kind));
        let follow_reports = async {
            while keeps_data && self.has_masters() {
                for (node, version) in self.stored().await.unwrap_or_default() {
                    let stored = &mut self.revocations.lock().stored;
                    let newest = stored.entry(node).or_default();
                    *newest = version.max(*newest);
                }
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        };
        let probes = self.nodes().map(|node| async move {
            loop {
                self.probe_node(node).await;
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        });
        tokio::join!(follow_reports, join_all(probes));
        std::future::pending().await
    }

    /// Tries the revoked tokens on one node. A stored version binds the node across restarts, and a
    /// version in effect binds only the process that reported it.
    async fn probe_node(&self, node: Member) {
        let pid = self.testbed.pid(node);
        let status = self.status(node).await.ok();
        let in_effect = status.and_then(|status| status.access_version.map(AccessVersion::from));
        let (stored, tokens) = {
            let revocations = self.revocations.lock();
            let stored = revocations.stored.get(&node).copied();
            (stored, revocations.newest.clone())
        };
        for revoked in tokens {
            let reception = self.try_token(node, &revoked.token).await;
            let reported = stored.max(in_effect.filter(|_| self.testbed.pid(node) == pid));
            let mut revocations = self.revocations.lock();
            revocations.record(node, reported, &revoked, &reception);
        }
    }

    /// Sends a token to a node, with a read and with a request that needs no serving chain.
    pub(super) async fn try_token(&self, node: Member, token: &Token) -> Reception {
        let connector = pki::user(token, &self.bundle.lock());
        let channel = connector
            .and_then(|connector| connector.channel(&self.addr(node)).map_err(super::text));
        let channel = match channel {
            Ok(channel) => channel,
            Err(why) => return Reception::Undecided(why),
        };
        let get = GetRequest {
            key: format!("{PROBE}/key").into(),
            ..GetRequest::default()
        };
        let requests = async {
            let identity = AuthClient::new(channel.clone())
                .who_am_i(WhoAmIRequest {})
                .await;
            match identity {
                Err(why) if why.code() == Code::Unauthenticated => {
                    KvClient::new(channel).get(get).await.map(drop)
                }
                other => other.map(drop),
            }
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, requests).await {
            Ok(Ok(())) => Reception::Accepted,
            Ok(Err(why)) if why.code() == Code::Unauthenticated => Reception::Refused,
            Ok(Err(why)) => Reception::Undecided(why.message().to_owned()),
            Err(_) => Reception::Undecided("no response".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepting_a_token_is_a_violation_only_after_reporting_its_revocation() {
        let version = |number| AccessVersion {
            generation: 1,
            number,
        };
        let revoked = Revoked {
            token: Token::from_random([7; 32]),
            version: version(5),
            refused_by: BTreeSet::new(),
        };
        let (mut all, node) = (Revocations::default(), Member::Node(1));
        all.newest.push_back(revoked.clone());
        all.record(node, None, &revoked, &Reception::Accepted);
        all.record(node, Some(version(4)), &revoked, &Reception::Accepted);
        // A node that never had the token refuses it too, which shows nothing.
        all.record(node, Some(version(4)), &revoked, &Reception::Refused);
        assert_eq!((all.refusals, &all.violation), (0, &None));
        all.record(node, Some(version(6)), &revoked, &Reception::Refused);
        assert_eq!(all.newest[0].refused_by, [node].into());
        all.record(node, Some(version(5)), &revoked, &Reception::Accepted);
        assert!(all.violation.is_some());
    }
}
