//! The commands that read one collection page by page, and the parsing of their replies. This
//! module does no I/O.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use catena_resp::{Part, PartKind};
use redis::{Cmd, Value, cmd};

/// The type of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Hash,
    Set,
    List,
    SortedSet,
    Stream,
}

impl Kind {
    /// Parses a reply to `TYPE`.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let all = [
            Self::Hash,
            Self::Set,
            Self::List,
            Self::SortedSet,
            Self::Stream,
        ];
        all.into_iter().find(|kind| kind.name() == name)
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::Set => "set",
            Self::List => "list",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }

    pub(super) const fn length_command(self) -> &'static str {
        match self {
            Self::Hash => "HLEN",
            Self::Set => "SCARD",
            Self::List => "LLEN",
            Self::SortedSet => "ZCARD",
            Self::Stream => "XLEN",
        }
    }
}

/// One read. The IDs and cursors are those at which its page starts.
enum Read {
    Scan {
        command: &'static str,
        kind: PartKind,
        cursor: Bytes,
    },
    Items,
    Entries {
        id: String,
    },
    StreamState,
    Groups,
    Consumers {
        group: Bytes,
    },
    Pending {
        group: Bytes,
        id: String,
        left: usize,
    },
}

/// One pass over a collection.
pub(super) struct Pages {
    /// The remaining reads; the last is next.
    reads: Vec<Read>,
    /// The number of elements to ask for at once.
    pub(super) count: usize,
    /// The number of elements so far, as [`Kind::length_command`] counts them.
    pub(super) elements: u64,
    /// A digest of the contents so far, which depends on neither the pages nor the order of a scan.
    pub(super) digest: u64,
}

impl Pages {
    pub(super) fn new(kind: Kind, count: usize) -> Self {
        let scan = |command, kind| {
            vec![Read::Scan {
                command,
                kind,
                cursor: "0".into(),
            }]
        };
        let reads = match kind {
            Kind::Hash => scan("HSCAN", PartKind::Fields),
            Kind::Set => scan("SSCAN", PartKind::Members),
            Kind::SortedSet => scan("ZSCAN", PartKind::Scores),
            Kind::List => vec![Read::Items],
            Kind::Stream => vec![
                Read::Groups,
                Read::StreamState,
                Read::Entries { id: "-".into() },
            ],
        };
        Self {
            reads,
            count,
            elements: 0,
            digest: 0,
        }
    }

    pub(super) const fn is_done(&self) -> bool {
        self.reads.is_empty()
    }

    /// Returns the next command and its name. The pass must not be done.
    pub(super) fn command(&self, key: &[u8]) -> (&'static str, Cmd) {
        let count = self.count.to_string();
        let count = count.as_bytes();
        let [first, last] =
            [0, self.count as u64 - 1].map(|ahead| (self.elements + ahead).to_string());
        let (name, words): (_, &[&[u8]]) = match self.reads.last().expect("a read") {
            Read::Scan {
                command, cursor, ..
            } => (*command, &[key, cursor, b"COUNT", count]),
            Read::Items => ("LRANGE", &[key, first.as_bytes(), last.as_bytes()]),
            Read::Entries { id } => ("XRANGE", &[key, id.as_bytes(), b"+", b"COUNT", count]),
            Read::StreamState => ("XINFO", &[b"STREAM", key]),
            Read::Groups => ("XINFO", &[b"GROUPS", key]),
            Read::Consumers { group } => ("XINFO", &[b"CONSUMERS", key, group]),
            Read::Pending { group, id, .. } => {
                ("XPENDING", &[key, group, id.as_bytes(), b"+", count])
            }
        };
        let mut command = cmd(name);
        command.arg(words);
        (name, command)
    }

    /// Takes the reply to [`Self::command`]. Returns `None` if it is malformed.
    pub(super) fn accept(&mut self, reply: &Value) -> Option<Vec<Part>> {
        let items = reply.as_sequence()?;
        let is_full = items.len() >= self.count;
        let mut parts = Vec::new();
        let mut add = |kind, words| parts.push(Part { kind, words });
        match self.reads.pop()? {
            Read::Scan { command, kind, .. } => {
                let (cursor, mut words) = (word(items.first()?)?, words(items.get(1)?)?);
                if cursor != "0" {
                    self.reads.push(Read::Scan {
                        command,
                        kind,
                        cursor,
                    });
                }
                if kind == PartKind::Scores {
                    words.chunks_mut(2).for_each(<[Bytes]>::reverse);
                }
                add(kind, words);
            }
            Read::Items => {
                self.reads.extend(is_full.then_some(Read::Items));
                add(PartKind::Items, words(reply)?);
            }
            Read::Entries { .. } => {
                for entry in items {
                    let [id, fields] = entry.as_sequence()? else {
                        return None;
                    };
                    add(PartKind::Entry, [vec![word(id)?], words(fields)?].concat());
                }
                let next = id_after(items).filter(|_| is_full);
                self.reads.extend(next.map(|id| Read::Entries { id }));
            }
            // Servers before Redis 7.0 count neither the added nor the read entries.
            Read::StreamState => {
                let added = field(reply, "entries-added").or(field(reply, "length"))?;
                let deleted = field(reply, "max-deleted-entry-id").unwrap_or("0-0".into());
                add(
                    PartKind::StreamState,
                    vec![field(reply, "last-generated-id")?, added, deleted],
                );
            }
            Read::Groups => {
                for info in items {
                    let (group, id) = (field(info, "name")?, field(info, "last-delivered-id")?);
                    let read = field(info, "entries-read").unwrap_or("-1".into());
                    add(PartKind::Group, vec![group.clone(), id, read]);
                    let left: usize = str::from_utf8(&field(info, "pending")?)
                        .ok()?
                        .parse()
                        .ok()?;
                    self.digest = self.digest.wrapping_add(left as u64);
                    self.reads.push(Read::Pending {
                        group: group.clone(),
                        id: "-".into(),
                        left,
                    });
                    self.reads.push(Read::Consumers { group });
                }
            }
            Read::Consumers { group } => {
                for info in items {
                    add(
                        PartKind::Consumer,
                        vec![group.clone(), field(info, "name")?, field(info, "idle")?],
                    );
                }
            }
            Read::Pending { group, left, .. } => {
                for entry in items {
                    let [id, consumer, idle, deliveries] = words(entry)?.try_into().ok()?;
                    add(
                        PartKind::Pending,
                        vec![group.clone(), consumer, id, deliveries, idle],
                    );
                }
                let left = left.saturating_sub(items.len());
                let next = id_after(items).filter(|_| left > 0);
                self.reads
                    .extend(next.map(|id| Read::Pending { group, id, left }));
            }
        }
        parts.retain(|part| !part.words.is_empty());
        parts.iter().for_each(|part| self.record(part));
        Some(parts)
    }

    fn record(&mut self, part: &Part) {
        for mut element in part.elements() {
            let mut hasher = DefaultHasher::new();
            if part.kind == PartKind::Items {
                self.elements.hash(&mut hasher);
            }
            match part.kind {
                // The last word is an idle time, which grows by itself.
                PartKind::Consumer | PartKind::Pending => element = &element[..element.len() - 1],
                PartKind::StreamState | PartKind::Group => {}
                _ => self.elements += 1,
            }
            element.hash(&mut hasher);
            self.digest = self.digest.wrapping_add(hasher.finish());
        }
    }
}

fn word(reply: &Value) -> Option<Bytes> {
    match reply {
        Value::BulkString(bytes) => Some(Bytes::copy_from_slice(bytes)),
        Value::SimpleString(text) => Some(text.clone().into()),
        Value::Int(number) => Some(number.to_string().into()),
        _ => None,
    }
}

fn words(reply: &Value) -> Option<Vec<Bytes>> {
    reply.as_sequence()?.iter().map(word).collect()
}

/// Returns a field of a reply to `XINFO`, unless it is missing or null.
fn field(reply: &Value, name: &str) -> Option<Bytes> {
    let mut fields = reply.as_map_iter()?;
    let (_, value) = fields.find(|(field, _)| word(field).is_some_and(|field| field == name))?;
    word(value)
}

/// Returns the ID that follows the last of these entries. Redis 5 has no exclusive ranges.
fn id_after(entries: &[Value]) -> Option<String> {
    let id = word(entries.last()?.as_sequence()?.first()?)?;
    let (time, sequence) = str::from_utf8(&id).ok()?.split_once('-')?;
    Some(match sequence.parse::<u64>().ok()?.checked_add(1) {
        Some(sequence) => format!("{time}-{sequence}"),
        None => format!("{}-0", time.parse::<u64>().ok()?.checked_add(1)?),
    })
}
