//! Formats messages and events for a transcript.

use catena_proto::message::{Body, Message, Round};
use catena_proto::transaction::{TransactionBody, Verdict, Vote};

use crate::replica::Event;

fn round(round: Option<Round>) -> String {
    round.map_or(String::new(), |r| {
        format!(" round={}@{}", r.no, r.incarnation)
    })
}

pub(in crate::sim) fn message(message: &Message) -> String {
    let body = match &message.body {
        Body::Hello(h) => format!(
            "Hello link={}.{}{} holds={}..{} commit={}{}",
            h.link.incarnation,
            h.link.no,
            if h.learner { " learner" } else { "" },
            h.retained_after,
            h.last,
            h.commit,
            (h.withheld_after).map_or(String::new(), |seq| format!(" withholds-after={seq}"))
        ),
        Body::Welcome(w) => format!(
            "Welcome link={}.{} after={}{}",
            w.link.incarnation,
            w.link.no,
            w.resume_after,
            if w.scan_wanted { " scan" } else { "" }
        ),
        Body::Forward(f) => {
            let records = match (f.groups.first(), f.groups.last()) {
                (Some(a), Some(b)) => format!(" records={}..{}", a.first, b.last),
                _ => String::new(),
            };
            let done = f
                .completed
                .map_or(String::new(), |r| format!(" completed={}", r.no));
            format!(
                "Forward{records} watermark={}{}{done}",
                f.watermark,
                round(f.round)
            )
        }
        Body::Commit(c) => {
            let shortage = c.shortage.map_or(String::new(), |s| {
                let log = if s.log_full { "log-" } else { "" };
                let spent = if s.accepts_markers { "" } else { " spent" };
                format!(" {log}full={}{spent}", s.node)
            });
            let withholds = if c.is_withholding { " withholds" } else { "" };
            format!(
                "Commit commit={} received={}{}{shortage}{withholds}",
                c.commit,
                c.received,
                round(c.round)
            )
        }
        Body::Announce { reply_wanted } => {
            format!("Announce{}", if *reply_wanted { " reply" } else { "" })
        }
        Body::Refuse(chain) => format!("Refuse holds=e{}", chain.epoch),
        Body::Follow { .. } => "Follow".to_owned(),
        Body::PullPage(p) => format!("PullPage {}", p.page_no),
        Body::StatePage(p) => format!(
            "StatePage {} rows={} at={}",
            p.page_no,
            p.rows.len(),
            p.applied
        ),
        Body::Suffix { groups, .. } => match groups.first().zip(groups.last()) {
            Some((a, b)) => format!("Suffix records={}..{}", a.first, b.last),
            None => "Suffix".to_owned(),
        },
        Body::Unlink { link } => format!("Unlink link={}.{}", link.incarnation, link.no),
        Body::Transaction(sent) => {
            return format!("s{} {}", message.shard, transaction(&sent.body));
        }
        Body::Fork { at, .. } => format!("Fork after {at}"),
    };
    format!("e{} {body}", message.epoch)
}

fn transaction(body: &TransactionBody) -> String {
    match body {
        TransactionBody::Prepare(prepare) => {
            let waits = prepare.age.map_or("", |_| " may wait");
            format!(
                "Prepare {} part={}{waits}",
                prepare.attempt, prepare.part_no
            )
        }
        TransactionBody::Vote { attempt, vote, .. } => match vote {
            Vote::Prepared(prepared) => {
                format!("Vote {attempt} prepared={}", prepared.position.seq)
            }
            other => format!("Vote {attempt} {other:?}"),
        },
        TransactionBody::Resolve { attempt, verdict } => match verdict {
            Verdict::Aborted | Verdict::Undecided { .. } => format!("Resolve {attempt} aborted"),
            Verdict::Committed { branch, .. } => format!("Resolve {attempt} {branch:?}"),
        },
        TransactionBody::Resolved { attempt, .. } => format!("Resolved {attempt}"),
        TransactionBody::Query { attempt, .. } => format!("Query {attempt}"),
        other => format!("{other:?}"),
    }
}

pub(in crate::sim) fn event(event: &Event) -> String {
    match event {
        Event::EpochEntered { epoch } => format!("is in epoch {epoch}"),
        Event::ConfigRefused(error) => format!("refuses a config: {error}"),
        Event::InSync {
            epoch,
            joined_epoch,
        } => {
            format!("is in sync in epoch {epoch} (joined in {joined_epoch})")
        }
        Event::DebtsPaid { epoch } => format!("waits for no old lease in epoch {epoch}"),
        Event::LogCut { from, to } => format!("truncates its log from {from} to {to}"),
        Event::LogExtended { from, to } => format!("extends its log from {from} to {to}"),
        Event::LinkUp { to, learner } => {
            format!(
                "has a link to {to}{}",
                if *learner { " (learner)" } else { "" }
            )
        }
        Event::Scan { done: false } => "starts a state transfer".to_owned(),
        Event::Scan { done: true } => "finishes the state transfer".to_owned(),
        Event::Deleting => "deletes its replica".to_owned(),
        Event::Split { child, at } => format!("forks shard {child} at {at}"),
        Event::Ceded => "cedes the keys that were split off".to_owned(),
        Event::Orphaned => "stops as an orphan".to_owned(),
        Event::Sealed { at } => format!("is sealed at {at}"),
        Event::Merged { right, at } => format!("takes over shard {right} at {at}"),
        Event::MissedMerge => "has missed a merge".to_owned(),
        Event::PeerRefused { from, why } => format!("refuses {from}: {why}"),
        Event::Fenced { evidence } => format!("is FENCED: {evidence}"),
        Event::Unfenced { evidence } => format!("is no longer fenced: {evidence}"),
        Event::Damaged { what } => format!("is corrupt: {what}"),
    }
}
