//! The details that only the leader has: events, the rollout, and explanations of problems.
//!
//! They cost the leader at most `2 + EXPLAINED_PER_ROUND_MAX` calls per collection. Without a
//! leader, the last events and rollout stay, with the time at which they were current.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_client::admin::{Alarm, ChainState, ClusterStatus, ClusterView};
use catena_daemon::clock;
use catena_proto::alarm_subject::AlarmSubject;
use catena_proto::wire;
use catena_security::Peer;
use tonic::{Code, Status};

use crate::poll::{Admin, Poller, call};
use crate::schedule::Backoff;

/// The length of the timeline. `catena events` has the rest.
const EVENTS_MAX: u32 = 100;
/// Maximum subjects with an explanation. With more problems, they tend to share a cause.
const EXPLAINED_MAX: usize = 16;
/// Maximum explanations that one collection requests. The subjects take turns.
const EXPLAINED_PER_ROUND_MAX: usize = 4;

#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderDetails {
    /// The newest events, oldest first.
    pub(crate) events: Vec<wire::ControlEvent>,
    pub(crate) rollout: Option<wire::Rollout>,
    /// The result of `catena why` by subject, with the round that requested it.
    pub(crate) explanations: BTreeMap<String, (u64, wire::WhyResponse)>,
    /// The Unix time in milliseconds of the last complete refresh.
    pub(crate) as_of_ms: Option<u64>,
    /// The reason why the last refresh failed.
    pub(crate) failure: Option<String>,
    /// The leader's term and applied index at the last refresh. Events change only with them.
    position: Option<(u64, u64)>,
    round: u64,
    backoff: Backoff,
}

impl LeaderDetails {
    /// Brings the details up to date, if there is a leader.
    pub(crate) async fn refresh(
        &mut self,
        poller: &mut Poller,
        view: &ClusterView,
        status: &ClusterStatus,
    ) {
        let leader = view.leader();
        let leader = leader.and_then(|id| Some((id, view.masters.get(&id.master_id)?)));
        self.failure = match (leader, self.backoff.skip()) {
            (None, _) => Some("no leading master responds".to_owned()),
            (Some(_), Some(reason)) => Some(reason),
            (Some((leader, master)), None) => {
                let failure = match poller.admin(&master.addr, Peer::AnyMaster) {
                    Ok(admin) => call(self.fetch(admin, leader, status)).await.err(),
                    Err(why) => Some(why),
                };
                self.backoff.record(failure.as_ref());
                failure
            }
        };
        match self.failure {
            // Outdated advice is worse than none.
            Some(_) => self.explanations.clear(),
            None => self.as_of_ms = Some(clock::wall_ms()),
        }
    }

    async fn fetch(
        &mut self,
        mut admin: Admin,
        leader: &wire::MasterStatusResponse,
        status: &ClusterStatus,
    ) -> Result<(), Status> {
        let cluster_id = &leader.cluster_id;
        let position = Some((leader.term, leader.applied));
        let has_changed = position != self.position;
        if has_changed {
            self.events = events(&mut admin, cluster_id.clone()).await?;
        }
        if has_changed
            || self
                .rollout
                .as_ref()
                .is_some_and(|rollout| rollout.ended_at_ms == 0)
        {
            let cluster_id = cluster_id.clone();
            let response = admin.rollout_status(wire::RolloutStatusRequest { cluster_id });
            self.rollout = response.await?.into_inner().rollout;
        }
        self.position = position;

        self.round += 1;
        let mut subjects = problems(status);
        self.explanations
            .retain(|subject, _| subjects.contains(subject));
        subjects.sort_by_key(|subject| self.explanations.get(subject).map(|(round, _)| *round));
        for subject in subjects.into_iter().take(EXPLAINED_PER_ROUND_MAX) {
            let (cluster_id, thing) = (cluster_id.clone(), subject.clone());
            let why = match admin.why(wire::WhyRequest { cluster_id, thing }).await {
                Ok(response) => response.into_inner(),
                Err(status) if status.code() == Code::NotFound => wire::WhyResponse::default(),
                Err(status) => return Err(status),
            };
            self.explanations.insert(subject, (self.round, why));
        }
        Ok(())
    }
}

async fn events(admin: &mut Admin, cluster_id: Bytes) -> Result<Vec<wire::ControlEvent>, Status> {
    let request = wire::EventsRequest {
        cluster_id,
        limit: EVENTS_MAX,
        ..wire::EventsRequest::default()
    };
    let mut stream = admin.events(request).await?.into_inner();
    let mut events = Vec::new();
    while events.len() < EVENTS_MAX as usize
        && let Some(event) = stream.message().await?
    {
        events.push(event);
    }
    Ok(events)
}

/// Returns the subjects that need an explanation, most urgent first.
fn problems(status: &ClusterStatus) -> Vec<String> {
    let alarms = status.alarms.iter().filter_map(subject_of);
    let nodes = status.nodes.iter().filter(|node| node.state != "up");
    let nodes = nodes.map(|node| format!("node/{}", node.id));
    let chains = |state| {
        let chains = status
            .chains
            .iter()
            .filter(move |chain| chain.state == state);
        chains.map(|chain| format!("chain/{}", chain.shard))
    };
    let chains = chains(ChainState::Blocked).chain(chains(ChainState::Degraded));
    let mut subjects = Vec::new();
    for subject in alarms.chain(nodes).chain(chains) {
        if subjects.len() < EXPLAINED_MAX && !subjects.contains(&subject) {
            subjects.push(subject);
        }
    }
    subjects
}

/// Returns the target of `catena why` for an alarm.
pub(crate) fn subject_of(alarm: &Alarm) -> Option<String> {
    match AlarmSubject::parse(&alarm.name, &alarm.detail)? {
        AlarmSubject::Chain(shard) => Some(format!("chain/{shard}")),
        AlarmSubject::Node(node) => Some(format!("node/{node}")),
        AlarmSubject::Rollout => Some("rollout".to_owned()),
        AlarmSubject::UnreachableMaster(_) => None,
    }
}
