//! Administrative requests to the masters, with redirection to the leader.
//!
//! A change is never retried once a master may have accepted it. A master that is not the leader
//! redirects before it examines the change, so following a redirect is safe. If the response to a
//! change is lost, the outcome is unknown.

#![allow(clippy::disallowed_methods, reason = "runtime: timeouts and backoff")]

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::wire::admin_client::AdminClient;
use catena_proto::{redirect, wire};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::{admin, unreachable_at, words};
use crate::limits::{MASTER_TRY, PAUSE_MAX};
use crate::node::endpoint;
use crate::{Cause, Error};

/// The masters of a cluster, as far as somebody knows their addresses.
#[derive(Clone, Debug)]
pub struct Masters {
    /// `host:port` each; where the leader is thought to be comes first.
    addrs: Vec<String>,
    cluster: Bytes,
}

/// What the control plane saw and did, as the leader tells it.
#[derive(Debug)]
pub struct Events {
    stream: Streaming<wire::ControlEvent>,
    addr: String,
}

impl Events {
    /// The next event; `None` after the last one that was asked for.
    ///
    /// # Errors
    /// The stream broke: ask again, after the number of the last event.
    pub async fn next(&mut self) -> Result<Option<wire::ControlEvent>, Error> {
        let next = self.stream.message().await;
        next.map_err(|status| unreachable_at(&self.addr, &words(&status)))
    }
}

/// How one master took a question.
enum Taken<T> {
    Answered(T),
    /// It did not look at it; it may know who will.
    Elsewhere(Option<String>, String),
    Ended(Error),
}

impl Masters {
    /// The masters at `addrs`, in the order in which they are to be asked, of one cluster.
    #[must_use]
    pub fn new(addrs: Vec<String>, cluster: catena_proto::ids::ClusterId) -> Self {
        Self {
            addrs,
            cluster: Bytes::copy_from_slice(&cluster.to_bytes()),
        }
    }

    /// Changes a chain, or with `dry_run` asks what would change.
    ///
    /// # Errors
    /// [`Cause::Refused`] when a rule or the state forbids it, [`Cause::NoSuch`] when there is no such chain or node,
    /// [`Cause::NoLeader`] when no leader answers; [`Error::Unknown`] when the answer to a change is lost.
    pub async fn change_chain(
        &self,
        request: wire::ChangeChainRequest,
        timeout: Duration,
    ) -> Result<wire::ChangeChainResponse, Error> {
        let request = wire::ChangeChainRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        let changes = !request.dry_run;
        self.of_leader(timeout, changes, async |mut admin| {
            admin.change_chain(request.clone()).await
        })
        .await
        .map(|(answer, _)| answer.into_inner())
    }

    /// Empties a node, takes that back or forgets it, or with `dry_run` asks what would change.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn change_node(
        &self,
        request: wire::ChangeNodeRequest,
        timeout: Duration,
    ) -> Result<wire::ChangeNodeResponse, Error> {
        let request = wire::ChangeNodeRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        let changes = !request.dry_run;
        self.of_leader(timeout, changes, async |mut admin| {
            admin.change_node(request.clone()).await
        })
        .await
        .map(|(answer, _)| answer.into_inner())
    }

    /// What a thing (`chain/1`, `node/3`, `drain/3`) waits for, and what to do.
    ///
    /// # Errors
    /// [`Cause::NoSuch`] when there is no such thing, [`Cause::NoLeader`] when no leader answers in `timeout`.
    pub async fn why(&self, thing: &str, timeout: Duration) -> Result<wire::WhyResponse, Error> {
        let request = wire::WhyRequest {
            cluster_id: self.cluster.clone(),
            thing: thing.to_owned(),
        };
        self.of_leader(timeout, false, async |mut admin| {
            admin.why(request.clone()).await
        })
        .await
        .map(|(answer, _)| answer.into_inner())
    }

    /// Switches an automatic loop off and on.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn switch_controller(
        &self,
        name: &str,
        paused: bool,
        timeout: Duration,
    ) -> Result<(), Error> {
        let request = wire::SwitchControllerRequest {
            cluster_id: self.cluster.clone(),
            name: name.to_owned(),
            paused,
        };
        // Switching twice is switching once: its loss need not be unknown, it may be asked again.
        self.of_leader(timeout, false, async |mut admin| {
            admin.switch_controller(request.clone()).await
        })
        .await
        .map(|_| ())
    }

    /// What the cluster's settings are and were, newest version first.
    ///
    /// # Errors
    /// [`Cause::NoLeader`] when no leader answers in `timeout`.
    pub async fn settings(&self, timeout: Duration) -> Result<Vec<wire::SettingsEntry>, Error> {
        let request = wire::ListSettingsRequest {
            cluster_id: self.cluster.clone(),
        };
        self.of_leader(timeout, false, async |mut admin| {
            admin.list_settings(request.clone()).await
        })
        .await
        .map(|(answer, _)| answer.into_inner().versions)
    }

    /// Gives settings other values, or with `dry_run` asks what would change.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn change_settings(
        &self,
        request: wire::ChangeSettingsRequest,
        timeout: Duration,
    ) -> Result<wire::ChangeSettingsResponse, Error> {
        let request = wire::ChangeSettingsRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        let changes = !request.dry_run;
        self.of_leader(timeout, changes, async |mut admin| {
            admin.change_settings(request.clone()).await
        })
        .await
        .map(|(answer, _)| answer.into_inner())
    }

    /// Adds or removes a master or lets another one lead, or with `dry_run` asks what would change.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn change_masters(
        &self,
        request: wire::ChangeMastersRequest,
        timeout: Duration,
    ) -> Result<wire::ChangeMastersResponse, Error> {
        let request = wire::ChangeMastersRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        let changes = !request.dry_run;
        self.of_leader(timeout, changes, async |mut admin| {
            admin.change_masters(request.clone()).await
        })
        .await
        .map(|(answer, _)| answer.into_inner())
    }

    /// Tells masters that were restored from a backup to go on without the nodes that they wait for, or with `dry_run`
    /// only asks for whom. One sentence a chain.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn thaw(&self, dry_run: bool, timeout: Duration) -> Result<Vec<String>, Error> {
        let request = wire::ThawMastersRequest {
            cluster_id: self.cluster.clone(),
            dry_run,
        };
        // Said twice is said once.
        self.of_leader(timeout, false, async |mut admin| {
            admin.thaw_masters(request.clone()).await
        })
        .await
        .map(|(answer, _)| answer.into_inner().waits_for)
    }

    /// The masters' whole state, as the file that they can be restored from.
    ///
    /// # Errors
    /// [`Cause::NoLeader`] when no leader answers in `timeout`, [`Cause::Unreachable`] when it stops on the way.
    pub async fn backup(&self, timeout: Duration) -> Result<Vec<u8>, Error> {
        let request = wire::BackupRequest {
            cluster_id: self.cluster.clone(),
        };
        let asked = self.of_leader(timeout, false, async |mut admin| {
            admin.backup(request.clone()).await
        });
        let (answer, addr) = asked.await?;
        let mut pieces = answer.into_inner();
        let mut bytes = Vec::new();
        loop {
            let next = tokio::time::timeout(timeout, pieces.message()).await;
            match next {
                Err(_) => return Err(unreachable_at(&addr, "it stopped in the middle")),
                Ok(Err(status)) => return Err(unreachable_at(&addr, &words(&status))),
                Ok(Ok(Some(piece))) => bytes.extend_from_slice(&piece.data),
                Ok(Ok(None)) => return Ok(bytes),
            }
        }
    }

    /// The roll-out of settings that is under way, or the last one; `None` if there never was one.
    ///
    /// # Errors
    /// [`Cause::NoLeader`] when no leader answers in `timeout`.
    pub async fn rollout(&self, timeout: Duration) -> Result<Option<wire::Rollout>, Error> {
        let request = wire::RolloutStatusRequest {
            cluster_id: self.cluster.clone(),
        };
        self.of_leader(timeout, false, async |mut admin| {
            admin.rollout_status(request.clone()).await
        })
        .await
        .map(|(answer, _)| answer.into_inner().rollout)
    }

    /// Pauses, resumes or aborts it, or with `dry_run` asks what it would be then.
    ///
    /// # Errors
    /// As [`Masters::change_chain`]; [`Cause::NoSuch`] when none is under way.
    pub async fn change_rollout(
        &self,
        request: wire::ChangeRolloutRequest,
        timeout: Duration,
    ) -> Result<Option<wire::Rollout>, Error> {
        let request = wire::ChangeRolloutRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        let changes = !request.dry_run;
        self.of_leader(timeout, changes, async |mut admin| {
            admin.change_rollout(request.clone()).await
        })
        .await
        .map(|(answer, _)| answer.into_inner().rollout)
    }

    /// What the control loop saw and did after event `after_no`, the newest `limit` of it (0: all that is kept);
    /// with `follow`, also what is to come.
    ///
    /// # Errors
    /// [`Cause::NoLeader`] when no leader answers in `timeout`.
    pub async fn events(
        &self,
        follow: bool,
        after_no: u64,
        limit: u32,
        timeout: Duration,
    ) -> Result<Events, Error> {
        let request = wire::EventsRequest {
            cluster_id: self.cluster.clone(),
            follow,
            after_no,
            limit,
        };
        let asked = self.of_leader(timeout, false, async |mut admin| {
            admin.events(request.clone()).await
        });
        let (answer, addr) = asked.await?;
        Ok(Events {
            stream: answer.into_inner(),
            addr,
        })
    }

    /// Asks one master after the other, and whom they name, until one takes it as leader or the time is up.
    async fn of_leader<T>(
        &self,
        timeout: Duration,
        changes: bool,
        ask: impl AsyncFn(AdminClient<Channel>) -> Result<T, Status>,
    ) -> Result<(T, String), Error> {
        let deadline = Instant::now() + timeout;
        if self.addrs.is_empty() {
            let why = "nobody who answers names one; a cluster without masters changes nothing";
            return Err(Error::Failed(Cause::NoLeader(why.into())));
        }
        let mut last = String::from("no master was asked");
        loop {
            let mut next: VecDeque<String> = self.addrs.iter().cloned().collect();
            // A hint that leads in a circle ends with the round: each master is asked once for itself, and once by hint.
            let mut hints = self.addrs.len();
            while let Some(addr) = next.pop_front() {
                let left = deadline.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Err(Error::Failed(Cause::TimedOut {
                        after: timeout,
                        last: Some(last),
                    }));
                }
                match one(&addr, left, changes, &ask).await {
                    Taken::Answered(answer) => return Ok((answer, addr)),
                    Taken::Ended(error) => return Err(error),
                    Taken::Elsewhere(hint, words) => {
                        last = format!("{addr}: {words}");
                        if let Some(hint) = hint.filter(|hint| *hint != addr && hints > 0) {
                            hints -= 1;
                            next.retain(|other| *other != hint);
                            next.push_front(hint);
                        }
                    }
                }
            }
            // An election takes a moment; then there is a leader to ask.
            if Instant::now() + PAUSE_MAX >= deadline {
                return Err(Error::Failed(Cause::NoLeader(format!(
                    "none answers as leader ({last})"
                ))));
            }
            tokio::time::sleep(PAUSE_MAX).await;
        }
    }
}

async fn one<T>(
    addr: &str,
    left: Duration,
    changes: bool,
    ask: &impl AsyncFn(AdminClient<Channel>) -> Result<T, Status>,
) -> Taken<T> {
    let endpoint = match endpoint(addr) {
        Ok(endpoint) => endpoint,
        Err(error) => return Taken::Elsewhere(None, error.to_string()),
    };
    // Before the question: a master that cannot be reached has certainly not seen it.
    let connected = tokio::time::timeout(left.min(MASTER_TRY), endpoint.connect()).await;
    let channel = match connected {
        Ok(Ok(channel)) => channel,
        Ok(Err(why)) => return Taken::Elsewhere(None, crate::pipe::root(&why)),
        Err(_) => return Taken::Elsewhere(None, "it does not answer".to_owned()),
    };
    // A read goes on to the next master when this one is silent; a change is this one's until the end.
    let patience = if changes { left } else { left.min(MASTER_TRY) };
    let status = match tokio::time::timeout(patience, ask(admin(channel))).await {
        Ok(Ok(answer)) => return Taken::Answered(answer),
        Ok(Err(status)) => status,
        Err(_) => Status::deadline_exceeded(format!("no answer within {patience:?}")),
    };
    if let Some(hint) = redirect::leader_of(&status) {
        return Taken::Elsewhere(hint, status.message().to_owned());
    }
    let message = status.message().to_owned();
    match redirect::reason_of(&status).as_deref() {
        Some(redirect::CHANGE_REFUSED) => {
            return Taken::Ended(Error::Failed(Cause::Refused(message)));
        }
        Some(redirect::NO_SUCH) => return Taken::Ended(Error::Failed(Cause::NoSuch(message))),
        _ => {}
    }
    match status.code() {
        // It was never looked at: a node, or a master of another age.
        Code::Unimplemented => Taken::Elsewhere(None, words(&status)),
        Code::InvalidArgument => Taken::Ended(Error::Failed(Cause::Invalid(message))),
        Code::NotFound => Taken::Ended(Error::Failed(Cause::NoSuch(message))),
        Code::FailedPrecondition => Taken::Ended(Error::Failed(Cause::Refused(message))),
        _ if changes => Taken::Ended(Error::Unknown(Cause::Interrupted(format!(
            "{addr}: {}",
            words(&status)
        )))),
        _ => Taken::Elsewhere(None, words(&status)),
    }
}
