//! The reasons why units were not executed, and their error replies.

use bytes::Bytes;
use catena_client::{Cause, Error, SecurityFailure};
use catena_proto::limits::{BATCH_BYTES_MAX, VALUE_BYTES_MAX};

use super::scripts::QUOTA_BYTES;
use crate::collection::{LARGE_KEY_BYTES_MAX, Refusal};
use crate::commands::quoted;
use crate::keyspace::key_of;
use crate::limits::{COPY_BYTES_MAX, COPY_ROWS_MAX, REPLY_BYTES_MAX, RETRY_TIMEOUT, UNIT_OPS_MAX};
use crate::lua::Aborted;
use crate::reply::{ErrorKind, Reply};
use crate::server::Counters;

#[derive(Clone, Debug)]
pub(super) enum Failure {
    Sdk(Error),
    TooLarge,
    Refused(Refusal),
    /// The header in this row has changed during a read of its elements.
    Torn(Bytes),
    /// A walk over a collection, or its copy, did not end in time.
    SlowCollection,
    /// The rows are in several shards, and not every unit of the group needs them all.
    CrossShard,
    /// The memory budget lacks room for this many bytes.
    NoMemory(usize),
    /// The unit lost every race for its keys, or waited too long behind others.
    Contended,
    /// A row is locked, or its shard is down, and other units must not wait with this one.
    Blocked,
    /// An earlier unit of the pipeline has timed out on the same rows or shard.
    EarlierTimeout,
    /// A script did not get all the rows that it discovers in time.
    SlowReads,
    /// A heavy connection has waited too long behind other heavy ones.
    OverShare,
    /// No thread was free for a script.
    ScriptsBusy,
    /// A script of the group did not stop at its time limit.
    ScriptStuck,
    ScriptQuota,
    Script(Aborted),
    /// The error of a listing, or of a step of upkeep, that the transaction needs.
    Replied(Reply),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Sdk(error)
    }
}

impl Failure {
    /// Returns true if one unit of a group may be the cause, so that the others could succeed.
    pub(super) fn is_specific(&self) -> bool {
        self.kind().is_rejection() && !matches!(self, Self::ScriptQuota)
    }

    /// Returns the prefix under which new data is refused. That of a full disk is empty.
    pub(super) fn full_prefix(&self) -> Option<Bytes> {
        match self {
            Self::Sdk(Error::Failed(cause @ Cause::ReadOnly(_))) if !cause.is_not_primary() => {
                Some(cause.exceeded_quota().unwrap_or_default())
            }
            _ => None,
        }
    }

    /// Returns true if the keys may succeed in several smaller transactions. The SDK's errors are
    /// about the limits of a batch, whose locks take further room if it spans shards.
    pub(super) const fn asks_for_parts(&self, is_large: bool) -> bool {
        match self {
            Self::Sdk(Error::Failed(Cause::Invalid(_))) => is_large,
            _ => matches!(self, Self::TooLarge),
        }
    }

    pub(super) fn is_denied(&self) -> bool {
        matches!(self, Self::Sdk(error) if error.security() == Some(SecurityFailure::PermissionDenied))
    }

    /// Returns the same failure for a unit that wrote nothing, whose outcome is never unknown.
    pub(super) fn of_read(&self) -> Self {
        match self {
            Self::Sdk(Error::Unknown(cause)) => {
                Self::Sdk(Error::Failed(Cause::Interrupted(cause.to_string())))
            }
            other => other.clone(),
        }
    }

    /// Returns the reply, and counts it. `TRYAGAIN` is never used, because some clients react to it
    /// by sending a whole pipeline again.
    pub(super) fn reply(&self, counters: &Counters) -> Reply {
        let unavailable = |why: &str| {
            counters.unavailable.increment();
            format!("UNAVAILABLE the command was not executed, and may be sent again: {why}")
        };
        let text = match self {
            Self::Sdk(Error::Unknown(cause)) => {
                counters.unknown.increment();
                format!(
                    "UNKNOWN the command may or may not take effect, so read the key before you \
                     send it again: {cause}"
                )
            }
            // Clients know the first sentence from Redis.
            Self::Sdk(Error::Failed(cause @ Cause::ReadOnly(why)))
                if cause.exceeded_quota().is_some() =>
            {
                format!("OOM command not allowed when used memory > 'maxmemory'. Cause: {why}")
            }
            Self::Sdk(Error::Failed(cause)) if cause.is_not_primary() => {
                format!("READONLY {cause}")
            }
            Self::Sdk(error) => match error.security() {
                Some(SecurityFailure::PermissionDenied) => format!("NOPERM {error}"),
                Some(SecurityFailure::Unauthenticated) => format!("NOAUTH {error}"),
                _ if error.is_unavailable() => unavailable(&error.to_string()),
                _ => format!("ERR {error}; {}", error.help()),
            },
            Self::TooLarge => format!(
                "ERR the command or transaction is too large, and changed nothing: split it, or \
                 delete many keys with `catena del --prefix`. The limits are {UNIT_OPS_MAX} keys, \
                 where one that is read and written counts twice, {} MiB written and {} MiB read. \
                 Read a large collection in ranges, with COUNT, or with HSCAN, SSCAN or ZSCAN",
                BATCH_BYTES_MAX >> 20,
                REPLY_BYTES_MAX >> 20
            ),
            Self::Refused(why) => format!("ERR {}. Nothing was changed", explain(why)),
            Self::SlowCollection => unavailable(
                "reading or copying the collection took too long; use a smaller range, or pause \
                 its writers",
            ),
            // A group is halved until its units run alone, so no client should see this.
            Self::CrossShard => "ERR the command could not share a commit: send it again".into(),
            Self::NoMemory(_) => unavailable("this node has no memory for more large values"),
            Self::EarlierTimeout => unavailable(
                "an earlier command of this pipeline has timed out on the same shard or keys",
            ),
            Self::Contended | Self::Blocked | Self::Torn(_) => unavailable(&format!(
                "a shard that is down, or other commands, kept its keys busy for over {RETRY_TIMEOUT:?}"
            )),
            Self::Replied(error) => return error.clone(),
            Self::SlowReads => unavailable(&format!(
                "reading the script's keys one by one took over {RETRY_TIMEOUT:?}; pass them in KEYS, \
                 or give its SCAN a larger COUNT"
            )),
            Self::ScriptsBusy | Self::ScriptStuck => unavailable("scripts keep this node busy"),
            Self::OverShare => unavailable(
                "this connection uses more than its share of a busy node; send less at once",
            ),
            Self::ScriptQuota => format!(
                "ERR this user's stored scripts would exceed {} MiB: delete them with SCRIPT FLUSH, \
                 and pass what varies in ARGV",
                QUOTA_BYTES >> 20
            ),
            Self::Script(why) => {
                counters.scripts_aborted.increment();
                let limit = match why {
                    Aborted::Memory => "used too much memory",
                    Aborted::Instructions | Aborted::ByHost => "ran for too long",
                };
                format!(
                    "ERR the script {limit} and was stopped; it changed nothing. Do less work in \
                     one call"
                )
            }
        };
        Reply::Error(text.into(), self.kind())
    }

    fn kind(&self) -> ErrorKind {
        match self {
            Self::Sdk(Error::Unknown(_)) => ErrorKind::Unknown,
            Self::Sdk(error) if error.exceeded_quota().is_some() => ErrorKind::OverQuota,
            Self::Sdk(error) if error.cause().is_not_primary() => ErrorKind::Unavailable,
            Self::Sdk(Error::Failed(Cause::ReadOnly(_))) => ErrorKind::DiskFull,
            Self::Sdk(error) if error.is_unavailable() => ErrorKind::Unavailable,
            Self::Contended | Self::Blocked | Self::Torn(_) | Self::EarlierTimeout => {
                ErrorKind::Unavailable
            }
            Self::NoMemory(_)
            | Self::SlowReads
            | Self::SlowCollection
            | Self::OverShare
            | Self::ScriptsBusy
            | Self::ScriptStuck => ErrorKind::NodeBusy,
            Self::Replied(Reply::Error(_, kind)) => *kind,
            Self::Sdk(_)
            | Self::TooLarge
            | Self::Refused(_)
            | Self::CrossShard
            | Self::ScriptQuota
            | Self::Script(_)
            | Self::Replied(_) => ErrorKind::Rejected,
        }
    }
}

/// Returns the cause of a refusal, and its fix.
fn explain(refusal: &Refusal) -> String {
    match refusal {
        Refusal::ReservedKey => "the key names an element of a collection: use another key".into(),
        Refusal::LongKey => format!(
            "the key of a collection of this size may have {LARGE_KEY_BYTES_MAX} bytes, with its \
             database's prefix: use a shorter one"
        ),
        Refusal::LargeElement => format!(
            "an element may have at most {} MiB: store it in parts",
            VALUE_BYTES_MAX >> 20
        ),
        Refusal::LargeCopy => format!(
            "the command is too large: it would copy a collection of over {COPY_ROWS_MAX} rows or \
             {} MiB. Move, add or remove at most 10000 elements with one command",
            COPY_BYTES_MAX >> 20
        ),
        Refusal::Incomplete(row) => format!(
            "the collection '{}' is corrupt, because some of its rows are missing: delete the key, \
             or restore it from a backup",
            quoted(&key_of(row))
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Denied;

    #[test]
    fn the_kind_of_an_error_depends_on_its_cause_and_not_on_its_words() {
        let reply = |failure: Failure| failure.reply(&Counters::default());
        let cause = Cause::NotReady("the key `scripts keep this node busy` is locked".into());
        for (reply, expected) in [
            (reply(Failure::ScriptsBusy), ErrorKind::NodeBusy),
            (
                reply(Error::Failed(cause.clone()).into()),
                ErrorKind::Unavailable,
            ),
            (reply(Error::Unknown(cause).into()), ErrorKind::Unknown),
            (
                Reply::error("UNAVAILABLE from a script"),
                ErrorKind::Rejected,
            ),
            (
                Denied::Unavailable("too many users".into()).into(),
                ErrorKind::NodeBusy,
            ),
            (
                Denied::Rejected("NOAUTH log in".into()).into(),
                ErrorKind::Rejected,
            ),
        ] {
            assert!(
                matches!(reply, Reply::Error(_, kind) if kind == expected),
                "{reply:?}"
            );
        }
    }
}
