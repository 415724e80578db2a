//! Writes the keys that `catena import-redis` has read. It needs an SDK client, and no listener.
//!
//! The ordinary commands build a collection, a few elements at a time, so this module knows no
//! stored form. The header stays in memory while the element rows are staged, and is written last.

use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_client::{Batch, BatchOutcome, Cause, Client, Error, Seq};
use catena_proto::batch::{Change, ChangeOp};
use futures::FutureExt;
use futures::future::{BoxFuture, try_join_all};

use crate::collection::{Page, Planner, Reader, Refusal, Scanned, Storage, View, wrap_string};
use crate::commands::{Call, manage, resolve};
use crate::commit::{now_us, random, scan_page};
use crate::eval::{Buffer, Context, Expiry, ReadTime, Row, Rows, Void};
use crate::generations::{Build, seal_of};
use crate::limits::GROUP_BYTES_MAX;
use crate::reply::Reply;

/// The TTL of a fence. The next rows may have to wait for a slow source, or for a failover.
const FENCE_TTL: Duration = Duration::from_secs(5 * 60);

/// The reason why a key was not imported.
#[derive(Debug)]
pub enum ImportError {
    /// The cluster has refused or failed a request.
    Write(Error),
    /// The key leaves no room for the names of its elements.
    KeyTooLong,
    /// An element does not fit a row.
    TooLarge,
    /// No Redis has such a key or such parts.
    Invalid,
}

impl From<Error> for ImportError {
    fn from(error: Error) -> Self {
        Self::Write(error)
    }
}

/// Imports keys into one cluster.
#[derive(Debug)]
pub struct Importer {
    client: Client,
}

impl Importer {
    /// Creates an importer that writes through `client`.
    #[must_use]
    pub const fn new(client: Client) -> Self {
        Self { client }
    }

    /// Begins to replace the key in `row`.
    #[must_use]
    pub fn begin(&self, row: Bytes) -> Import<'_> {
        Import {
            client: &self.client,
            row,
            value: None,
            build: None,
            staged_at: Instant::now(),
        }
    }
}

/// The import of one key. Clients see nothing of it before [`Self::finish`].
#[derive(Debug)]
pub struct Import<'a> {
    client: &'a Client,
    row: Bytes,
    /// The string, or the header of the elements so far.
    value: Option<Bytes>,
    build: Option<Build>,
    staged_at: Instant,
}

impl Import<'_> {
    /// Returns true if nothing has been added.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.value.is_none()
    }

    /// Adds the next parts. A field or member may come more than once.
    ///
    /// # Errors
    /// After any error, call [`Self::abandon`].
    pub async fn add(&mut self, parts: Vec<Part>) -> Result<(), ImportError> {
        let seal = seal_of(self.client);
        if seal.element(&self.row).is_some() {
            return Err(ImportError::Invalid);
        }
        if let [
            Part {
                kind: PartKind::String,
                words,
            },
        ] = &parts[..]
            && let [value] = &words[..]
        {
            self.value = wrap_string(seal, &self.row, value).or_else(|| Some(value.clone()));
            return Ok(());
        }
        let (mut elements, mut bytes) = (Vec::new(), 0);
        for part in &parts {
            for words in part.elements() {
                if bytes >= GROUP_BYTES_MAX {
                    Box::pin(self.run(&std::mem::take(&mut elements))).await?;
                    bytes = 0;
                }
                elements.push((part.kind, words));
                bytes += self.row.len() + bytes_of(words);
            }
        }
        Box::pin(self.run(&elements)).await
    }

    /// Keeps the staged rows from the sweeper while nothing is added.
    ///
    /// # Errors
    /// As for [`Self::add`].
    pub async fn keep_alive(&mut self) -> Result<(), ImportError> {
        if let Some(build) = &self.build
            && self.staged_at.elapsed() > FENCE_TTL / 4
        {
            self.staged_at = Instant::now();
            return check_fence(build.renew(self.client).await?);
        }
        Ok(())
    }

    /// Adds the last parts, and replaces the key atomically. It expires at `deadline`.
    ///
    /// # Errors
    /// The key is unchanged, unless the error of a write is [`Error::Unknown`].
    pub async fn finish(
        mut self,
        parts: Vec<Part>,
        deadline: Option<Instant>,
    ) -> Result<(), ImportError> {
        let mut result = self.add(parts).await;
        if result.is_ok() {
            result = self.write_row(deadline).await;
        }
        if result.is_err() {
            self.abandon().await;
        }
        result
    }

    /// Frees the staged rows, which count against a quota.
    pub async fn abandon(self) {
        if let Some(build) = self.build {
            build.abandon(self.client).await;
        }
    }

    async fn write_row(&mut self, deadline: Option<Instant>) -> Result<(), ImportError> {
        let (row, value) = (
            self.row.clone(),
            self.value.take().ok_or(ImportError::Invalid)?,
        );
        // A key that has just expired still replaces the value of an earlier copy.
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let ttl = left.map(|left| left.max(Duration::from_millis(1)));
        let Some(build) = &self.build else {
            match ttl {
                Some(ttl) => self.client.put_with_ttl(row, value, ttl).await?,
                None => self.client.put(row, value).await?,
            };
            return Ok(());
        };
        let batch = build.finish(match ttl {
            Some(ttl) => Batch::new().put_with_ttl(row, value, ttl),
            None => Batch::new().put(row, value),
        });
        let response = Box::pin(self.client.batch(batch)).await?;
        check_fence(matches!(response.done, BatchOutcome::Written(_)))
    }

    /// Runs the commands for some elements, and stages the rows that they write.
    async fn run(&mut self, elements: &[(PartKind, &[Bytes])]) -> Result<(), ImportError> {
        let (seal, mut rows) = (seal_of(self.client), Rows::default());
        let header = self.value.clone().map(|value| Row {
            value,
            version: Seq::ZERO,
            expiry: Expiry::Never,
        });
        rows.insert(self.row.clone(), header, ReadTime::Start);
        loop {
            let context = Context {
                now_us: now_us(),
                seal,
                nonce: random(),
                ..Context::default()
            };
            let (mut buffer, mut is_valid) = (Buffer::new(&rows, context), true);
            for (kind, words) in elements {
                is_valid &= kind.store(&mut buffer, &self.row, words);
            }
            let wanted = match buffer.into_detached(&self.row) {
                Ok(None) if is_valid => return Ok(()),
                Ok(Some((header, planner))) if is_valid => {
                    return self.stage(header, planner).await;
                }
                Err(Void::Needs(needs)) if !needs.elements.is_empty() => needs.elements,
                Err(Void::Refused(Refusal::LongKey)) => return Err(ImportError::KeyTooLong),
                Err(Void::Refused(_) | Void::TooLarge) => return Err(ImportError::TooLarge),
                _ => return Err(ImportError::Invalid),
            };
            // Only the sweeper could change these rows, and then the fence fails the import.
            for (revision, wants) in wanted {
                let reader = Reader {
                    storage: &StagedRows(self.client),
                    prefix: seal.element_prefix(&self.row, revision.generation),
                    reads_ahead: false,
                };
                let mut view = rows.view(&revision).unwrap_or_else(|| View::new(revision));
                view.learn(reader.read(&wants).await?);
                rows.insert_view(view, 0);
            }
        }
    }

    async fn stage(&mut self, header: Bytes, planner: Planner) -> Result<(), ImportError> {
        let client = self.client;
        self.value = Some(header);
        if let Some(new) = planner.plan.generations.first() {
            let build = Build::begin(client, client, &self.row, new.generation, FENCE_TTL, None);
            self.build = Some(build.await?);
        }
        let Some(build) = &self.build else {
            return Ok(());
        };
        let mut rows = Vec::new();
        for Change { key, op } in planner.changes {
            match op {
                ChangeOp::Put { value, .. } | ChangeOp::PutKeepingTtl { value } => {
                    rows.push((key, value))
                }
                // A member has come again with another score.
                _ => check_fence(build.unstage(client, key).await?)?,
            }
        }
        self.staged_at = Instant::now();
        check_fence(build.stage(client, rows).await?)
    }
}

fn check_fence(has_held: bool) -> Result<(), ImportError> {
    if has_held {
        return Ok(());
    }
    let why = "the rows of a Redis collection were removed before it was complete";
    Err(Error::Failed(Cause::Interrupted(why.into())).into())
}

/// The element rows that an import has written so far.
struct StagedRows<'a>(&'a Client);

impl Storage<Error> for StagedRows<'_> {
    fn get<'a>(&'a self, keys: &'a [Bytes]) -> BoxFuture<'a, Result<Vec<Option<Bytes>>, Error>> {
        let get = |key| async move { Ok(self.0.get(key).await?.map(|found| found.value)) };
        try_join_all(keys.iter().cloned().map(get)).boxed()
    }

    fn scan(&self, page: Page) -> BoxFuture<'_, Result<Scanned, Error>> {
        scan_page(self.0, page).boxed()
    }

    fn hold(&self, _bytes: usize) -> Result<(), Error> {
        Ok(())
    }
}

/// The meaning of a part's words. The parts of a stream must come in this order, group by group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartKind {
    /// A string's value, which is its only part.
    String,
    /// Fields of a hash, each before its value.
    Fields,
    /// Members of a set.
    Members,
    /// The next elements of a list.
    Items,
    /// Members of a sorted set, each after its score.
    Scores,
    /// The ID of a stream's next entry, and its fields and values.
    Entry,
    /// A stream's last ID, the number of entries ever added, and the greatest deleted ID.
    StreamState,
    /// A group's name, its last delivered ID, and the number of entries read or -1.
    Group,
    /// A group, one of its consumers, and the idle time in milliseconds.
    Consumer,
    /// A group, a consumer, an ID, the number of deliveries, and the idle time in milliseconds.
    Pending,
}

/// A part of a key's contents.
#[derive(Debug)]
pub struct Part {
    /// The meaning of the words.
    pub kind: PartKind,
    /// The contents, as Redis's commands take them.
    pub words: Vec<Bytes>,
}

impl Part {
    /// Returns the words of each element.
    pub fn elements(&self) -> impl Iterator<Item = &[Bytes]> {
        self.words.chunks(match self.kind {
            PartKind::Members | PartKind::Items => 1,
            PartKind::Fields | PartKind::Scores => 2,
            _ => usize::MAX,
        })
    }

    /// Returns the size in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        bytes_of(&self.words)
    }
}

fn bytes_of(words: &[Bytes]) -> usize {
    size_of_val(words) + words.iter().map(Bytes::len).sum::<usize>()
}

impl PartKind {
    /// Adds one element to the collection in `row`. Returns false if its command refuses it.
    fn store(self, buffer: &mut Buffer<'_>, row: &Bytes, words: &[Bytes]) -> bool {
        let args = |name: &'static str| [&[name.into(), row.clone()], words].concat();
        let mut call = |args: Vec<Bytes>| Ok(Call::of_args(resolve(&args)?, args).run(buffer));
        let outcome = match self {
            Self::String => return false,
            Self::Fields => call(args("hset")),
            Self::Members => call(args("sadd")),
            Self::Items => call(args("rpush")),
            Self::Scores => call(args("zadd")),
            Self::Entry => call(args("xadd")),
            Self::StreamState => manage::restore_state(buffer, &args("state")),
            Self::Group => manage::restore_group(buffer, &args("group")),
            Self::Consumer => manage::restore_consumer(buffer, &args("consumer")),
            Self::Pending => manage::restore_pending(buffer, &args("pending")),
        };
        !matches!(outcome, Err(_) | Ok(Reply::Error(..)))
    }
}
