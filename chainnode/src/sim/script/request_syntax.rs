//! Parses the client requests of the scenario script language.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::batch::{Batch, Change, ChangeOp, Condition};
use catena_proto::config::KeyRange;
use catena_proto::ids::{RequestNo, Seq, SessionId, SlotNo};
use catena_proto::markers;
use catena_proto::op::{Command, Expect, RequestId, WriteOp};
use catena_proto::restore::{Mirror, MirroredRow, Raise, RestoredRow};
use catena_proto::transaction::Transaction;
use catena_proto::turn::{HOLD_MIN, Queueing, Reserve, TurnRequest};

use super::number;

/// Parses a request in script syntax, such as `put k v`, `cas k absent v @session/slot/no` or
/// `open`.
#[must_use]
pub fn parse_request(words: &[&str]) -> Option<(Option<RequestId>, Command)> {
    let (id, words) = match words.split_last()? {
        (last, rest) if last.starts_with('@') => {
            let parts: Vec<u64> = last[1..].split('/').map(number).collect::<Option<_>>()?;
            let [session, slot, no] = parts[..] else {
                return None;
            };
            let id = RequestId {
                session: SessionId::new(session),
                slot: SlotNo::new(u16::try_from(slot).ok()?),
                no: RequestNo::new(no),
            };
            (Some(id), rest)
        }
        _ => (None, words),
    };
    let bytes = |word: &str| Bytes::copy_from_slice(word.as_bytes());
    let (key, op) = match words {
        ["batch", ops @ ..] => {
            let Transaction { batch, ranges, .. } = parse_transaction(ops)?;
            return ranges
                .is_empty()
                .then_some((id, markers::parse_batch(batch)));
        }
        ["transaction", ops @ ..] => {
            let transaction = markers::parse_transaction(parse_transaction(ops)?);
            return Some((id, Command::Transaction(transaction)));
        }
        ["turn", parts @ ..] => return Some((None, Command::Turn(parse_turn(parts)?.into()))),
        ["raise", floor] => {
            return Some((id, Command::RaiseVersions(Seq::new(number(floor)?).into())));
        }
        ["raise", floor, elapsed_ms] => {
            let (floor, elapsed_ms) = (Seq::new(number(floor)?), number(elapsed_ms)?);
            return Some((id, Command::RaiseVersions(Raise { floor, elapsed_ms })));
        }
        ["mirror", limit, rows @ ..] => return Some((id, parse_mirror(limit, rows)?)),
        ["load", rows @ ..] => return Some((id, Command::LoadRows(parse_rows(rows)?))),
        ["open"] => return Some((id, Command::OpenSession)),
        ["close", session] => {
            return Some((id, Command::CloseSession(SessionId::new(number(session)?))));
        }
        ["put", key, value] => (
            key,
            WriteOp::Put {
                value: bytes(value),
            },
        ),
        ["del", key] => (key, WriteOp::Delete),
        ["incr", key, by] => (
            key,
            WriteOp::Incr {
                by: by.parse().ok()?,
            },
        ),
        ["append", key, suffix] => (
            key,
            WriteOp::Append {
                suffix: bytes(suffix),
            },
        ),
        ["cas", key, "absent", value] => (
            key,
            WriteOp::Cas {
                expect: Expect::Absent,
                value: bytes(value),
            },
        ),
        ["cas", key, version, value] => {
            let expect = Expect::Version(Seq::new(number(version)?));
            (
                key,
                WriteOp::Cas {
                    expect,
                    value: bytes(value),
                },
            )
        }
        _ => return None,
    };
    Some((
        id,
        Command::Write {
            key: bytes(key),
            op,
        },
    ))
}

/// Parses `KEY VALUE VERSION [TTL_MS] + …`, with ascending keys.
fn parse_rows(words: &[&str]) -> Option<Vec<RestoredRow>> {
    let row = |words: &[&str]| {
        let (&[key, value, version], ttl) = words.split_first_chunk()?;
        Some(RestoredRow {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
            version: Seq::new(number(version)?),
            ttl: match ttl {
                [] => None,
                [ms] => Some(Duration::from_millis(number(ms)?)),
                _ => return None,
            },
        })
    };
    let rows = words.split(|word| *word == "+").map(row);
    let rows: Vec<RestoredRow> = rows.collect::<Option<_>>()?;
    rows.is_sorted_by(|a, b| a.key < b.key).then_some(rows)
}

/// Parses rows as [`parse_rows`] does. A key without a value is deleted.
fn parse_mirror(limit: &str, words: &[&str]) -> Option<Command> {
    let change = |words: &[&str]| match words {
        [key] => Some(MirroredRow {
            key: Bytes::copy_from_slice(key.as_bytes()),
            row: None,
        }),
        _ => parse_rows(words)?.pop().map(Into::into),
    };
    let rows = words.split(|word| *word == "+").map(change);
    Some(Command::MirrorRows(Mirror {
        rows: rows.collect::<Option<_>>()?,
        limit: Seq::new(number(limit)?),
    }))
}

/// Parses `a..f`. An empty end means no bound.
pub(super) fn parse_range(word: &str) -> Option<KeyRange> {
    let (start, end) = word.split_once("..")?;
    Some(KeyRange {
        start: start.to_owned().into(),
        end: (!end.is_empty()).then(|| end.to_owned().into()),
    })
}

/// Parses `write KEY + read KEY + range a..f + age MS + hold MS + no-wait`, in any order and number.
fn parse_turn(words: &[&str]) -> Option<TurnRequest> {
    let (mut writes, mut reads, mut ranges) = (Vec::new(), Vec::new(), Vec::new());
    let (mut age, mut hold, mut no_wait) = (Duration::ZERO, HOLD_MIN, false);
    for words in words.split(|word| *word == "+") {
        match *words {
            ["write", key] => writes.push(key.to_owned().into()),
            ["read", key] => reads.push(key.to_owned().into()),
            ["range", range] => ranges.push(parse_range(range).filter(|range| !range.is_empty())?),
            ["age", ms] => age = Duration::from_millis(number(ms)?),
            ["hold", ms] => hold = Duration::from_millis(number(ms)?),
            ["no-wait"] => no_wait = true,
            _ => return None,
        }
    }
    Some(TurnRequest {
        age,
        hold,
        no_wait,
        ..TurnRequest::new(writes, reads, ranges)?
    })
}

fn parse_transaction(words: &[&str]) -> Option<Transaction> {
    let bytes = |word: &str| Bytes::copy_from_slice(word.as_bytes());
    let ttl = |ms: &str| Some(Some(Duration::from_millis(number(ms)?)));
    let mut batch = Batch::default();
    let mut ranges = Vec::new();
    let (mut otherwise, mut queueing) = (false, None);
    for words in words.split(|word| *word == "+") {
        let (key, op) = match words {
            ["if", key, expect] => {
                let expect = match *expect {
                    "absent" => Expect::Absent,
                    "present" => Expect::Present,
                    version => Expect::Version(Seq::new(number(version)?)),
                };
                let key = bytes(key);
                batch.conditions.push(Condition { key, expect });
                continue;
            }
            ["range", range] => {
                ranges.push(parse_range(range).filter(|range| !range.is_empty())?);
                continue;
            }
            ["no-wait"] => {
                queueing = Some(Box::new(Queueing {
                    no_wait: true,
                    ..Queueing::default()
                }));
                continue;
            }
            [kind @ ("growing" | "freeing")] => {
                let reserve = if *kind == "growing" {
                    Reserve::Growing
                } else {
                    Reserve::Freeing
                };
                queueing.get_or_insert_default().reserve = Some(reserve);
                continue;
            }
            ["taking", bytes] => {
                let reserve = Reserve::Taking(bytes.parse().ok()?);
                queueing.get_or_insert_default().reserve = Some(reserve);
                continue;
            }
            ["else"] => {
                otherwise = true;
                continue;
            }
            ["read", key] => {
                batch.reads.push(bytes(key));
                continue;
            }
            ["append", key, suffix] => {
                let suffix = bytes(suffix);
                (key, ChangeOp::Append { suffix })
            }
            ["put", key, value] => {
                let value = bytes(value);
                (key, ChangeOp::Put { value, ttl: None })
            }
            ["live", key, value, ms] => {
                let (value, ttl) = (bytes(value), ttl(ms)?);
                (key, ChangeOp::Put { value, ttl })
            }
            ["keep", key, value] => {
                let value = bytes(value);
                (key, ChangeOp::PutKeepingTtl { value })
            }
            ["ttl", key, ms] => (key, ChangeOp::SetTtl { ttl: ttl(ms)? }),
            ["del", key] => (key, ChangeOp::Delete),
            ["incr", key, by] => {
                let by = by.parse().ok()?;
                (key, ChangeOp::Incr { by })
            }
            _ => return None,
        };
        let key = bytes(key);
        let changes = if otherwise {
            &mut batch.otherwise
        } else {
            &mut batch.changes
        };
        changes.push(Change { key, op });
    }
    let ranges = ranges.into();
    Some(Transaction {
        batch,
        ranges,
        queueing,
    })
}
