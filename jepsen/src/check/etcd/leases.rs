//! Checks that leases end neither early nor much too late, and that an end is final.

use std::collections::{BTreeMap, BTreeSet};

use super::Findings;
use super::history::{LeaseAction, Outcome, Record, json};
use super::model::Model;

const SECOND_NS: u64 = 1_000_000_000;
/// Time by which a lease may seem early, because log time counts whole milliseconds.
const ROUNDING_NS: u64 = 2_000_000;
/// Seconds for which the keys of an expired lease may remain. Only a second in which a write
/// succeeded counts, since log time stops without a head.
pub(crate) const OVERDUE_SECONDS_MAX: usize = 20;

#[derive(Debug, Default)]
struct Lease {
    /// The send time of the last acknowledged grant or renewal, plus its TTL.
    promised_ns: u64,
    /// The end of the last grant or renewal of any outcome, plus the TTL.
    due_ns: u64,
    ttl_ns: u64,
    /// The send time of the first revocation that may have taken effect.
    revoked_ns: Option<u64>,
    /// The first time at which a client knew that the lease had ended.
    ended_ns: Option<u64>,
    /// The seconds after `due_ns` in which a write found keys of the lease.
    overdue: BTreeSet<u64>,
}

/// The clients' knowledge of each lease.
#[derive(Debug, Default)]
pub(super) struct Leases(BTreeMap<i64, Lease>);

impl Leases {
    pub(super) fn new(records: &[Record]) -> Self {
        let mut leases = Self::default();
        for record in records {
            match record {
                Record::Txn { txn, call } => {
                    if let (Outcome::LeaseEnded, Some(id)) = (&call.outcome, txn.lease()) {
                        leases.add_end(id, call.ended_ns);
                    }
                }
                Record::Lease { id, action, call } => {
                    let lease = leases.0.entry(*id).or_default();
                    match (action, &call.outcome) {
                        (LeaseAction::Grant | LeaseAction::Renew, outcome) => {
                            if let Outcome::Ok(ttl) = outcome {
                                lease.ttl_ns = ttl.unsigned_abs().saturating_mul(SECOND_NS);
                                let promised_ns = call.sent_ns.saturating_add(lease.ttl_ns);
                                lease.promised_ns = lease.promised_ns.max(promised_ns);
                            }
                            let due_ns = call.ended_ns.saturating_add(lease.ttl_ns);
                            lease.due_ns = lease.due_ns.max(due_ns);
                        }
                        (LeaseAction::Revoke, Outcome::Ok(_) | Outcome::Unknown(_)) => {
                            lower(&mut lease.revoked_ns, call.sent_ns);
                        }
                        _ => {}
                    }
                    if let (LeaseAction::Revoke, Outcome::Ok(_)) | (_, Outcome::LeaseEnded) =
                        (action, &call.outcome)
                    {
                        lower(&mut lease.ended_ns, call.ended_ns);
                    }
                }
                _ => {}
            }
        }
        leases
    }

    /// Records that a lease had ended by `time_ns`.
    pub(super) fn add_end(&mut self, id: i64, time_ns: u64) {
        lower(&mut self.0.entry(id).or_default().ended_ns, time_ns);
    }

    pub(super) fn may_have_ended(&self, id: i64, time_ns: u64) -> bool {
        self.0.get(&id).is_none_or(|lease| {
            lease.promised_ns <= time_ns.saturating_add(ROUNDING_NS)
                || lease.revoked_ns.is_some_and(|at| at <= time_ns)
        })
    }

    pub(super) fn check(mut self, records: &[Record], model: &Model<'_>, findings: &mut Findings) {
        for record in records {
            self.check_record(record, model, findings);
        }
        for (id, lease) in &self.0 {
            if lease
                .ended_ns
                .is_some_and(|at| !self.may_have_ended(*id, at))
            {
                findings.add("a lease ended early", || format!("{id}: {lease:?}"));
            }
            if lease.overdue.len() > OVERDUE_SECONDS_MAX {
                findings.add("a lease does not end", || format!("{id}: {lease:?}"));
            }
        }
    }

    fn has_ended(&self, id: i64, time_ns: u64) -> bool {
        let ended_ns = self.0.get(&id).and_then(|lease| lease.ended_ns);
        ended_ns.is_some_and(|at| at < time_ns)
    }

    fn check_record(&mut self, record: &Record, model: &Model<'_>, findings: &mut Findings) {
        match record {
            Record::Lease { id, call, .. } if matches!(call.outcome, Outcome::Ok(_)) => {
                findings.operations += 1;
                if self.has_ended(*id, call.sent_ns) {
                    findings.add("a lease is alive after its end", || json(record));
                }
            }
            Record::Txn { call, .. } => {
                let Outcome::Ok(response) = &call.outcome else {
                    return;
                };
                let state = model.state_at(response.revision).into_iter().flatten();
                for (_, kv) in state.filter(|(_, kv)| kv.lease != 0) {
                    if self.has_ended(kv.lease, call.sent_ns) {
                        let kind = if response.has_written() && kv.modified == response.revision {
                            "a put succeeded on an ended lease"
                        } else {
                            "a key outlives its lease"
                        };
                        findings.add(kind, || format!("{} at {}", json(kv), json(record)));
                    }
                    let lease = self.0.entry(kv.lease).or_default();
                    if response.has_written() && lease.due_ns < call.sent_ns {
                        lease.overdue.insert(call.sent_ns / SECOND_NS);
                    }
                }
            }
            _ => {}
        }
    }
}

fn lower(time_ns: &mut Option<u64>, to_ns: u64) {
    *time_ns = Some(time_ns.map_or(to_ns, |time_ns| time_ns.min(to_ns)));
}
