//! Runs commands against a model of a shard, for unit tests.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use catena_proto::batch::{Change, ChangeOp};
use catena_proto::ids::Seq;
use catena_proto::op::Expect;
use catena_proto::range::{KeyRange, key_after};
use catena_proto::rng::mix;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};

use super::{
    Buffer, Commit, Context, Eval, Exec, Expiry, Found, Listing, Needs, Query, Row, RowSource,
    Rows, Run, ScriptClock, Scripting, Unit, Void, run,
};
use crate::collection::{
    Direction, Finding, Layout, Page, Reader, Scanned, Storage, Upkeep, View, kind_of,
};
use crate::commands::{self, Call, Handler, Lister, numbers::parse_integer};
use crate::keyspace::Database;
use crate::limits::REPLY_BYTES_MAX;
use crate::lua::{Interpreter, Script};
use crate::reply::{Protocol, Reply};

pub(crate) const NOW_MS: i64 = 1_000_000;

#[derive(Clone, Debug)]
pub(crate) struct Driver {
    /// The value, the version and the deadline of each row.
    pub(crate) rows: BTreeMap<Bytes, (Bytes, u64, Option<i64>)>,
    position: u64,
    /// True if the last units may write, and so read ahead as they do in a listener.
    reads_ahead: bool,
    pub(crate) now_ms: i64,
    pub(crate) context: Context,
    /// The dependent reads of the last call, and the rows that they returned.
    pub(crate) round_trips: usize,
    pub(crate) rows_read: usize,
    /// The size of the elements that its last run had.
    pub(crate) held_bytes: usize,
}

impl Default for Driver {
    fn default() -> Self {
        Self {
            rows: BTreeMap::new(),
            position: 1,
            reads_ahead: false,
            now_ms: NOW_MS,
            context: Context {
                layout: Layout {
                    has_pages: true,
                    ..Layout::default()
                },
                ..Context::default()
            },
            round_trips: 0,
            rows_read: 0,
            held_bytes: 0,
        }
    }
}

/// Returns the unit of a line whose words are separated by spaces. `""` is the empty word.
pub(crate) fn unit(line: &str) -> Unit {
    let word = |word: &str| Bytes::from(if word == "\"\"" { "" } else { word }.to_owned());
    unit_of(line.split_whitespace().map(word).collect())
}

fn unit_of(args: Vec<Bytes>) -> Unit {
    let database = Database::default();
    let unit = commands::resolve(&args).and_then(|spec| match spec.handler {
        Handler::List(lister) => {
            let query = Query::parse(lister, &args, database, &[KeyRange::all()])?;
            Ok(Unit::List(Box::new(query)))
        }
        _ => Call::new(spec, args, database).map(Unit::Call),
    });
    unit.unwrap_or_else(Unit::Ready)
}

/// Returns a reply as a client of RESP2 sees it, such as `[a 1 nil]` or `-ERR syntax error`.
pub(crate) fn show(reply: &Reply) -> String {
    fn next(input: &mut &[u8]) -> String {
        let mut take = |length: Option<usize>| {
            let length = length.or(memchr::memchr(b'\r', input)).expect("a line");
            let text = String::from_utf8_lossy(&input[..length]).into_owned();
            *input = &input[length + 2..];
            text
        };
        let line = take(None);
        match (line.as_bytes()[0], line[1..].parse()) {
            (b'$', Ok(length)) => take(Some(length)),
            (b'*', Ok(length)) => format!(
                "[{}]",
                Vec::from_iter((0..length).map(|_| next(input))).join(" ")
            ),
            (b'$' | b'*', _) => "nil".into(),
            (b'-', _) => line,
            _ => line[1..].into(),
        }
    }
    let mut encoded = bytes::BytesMut::new();
    reply.encode(Protocol::Resp2, &mut encoded);
    next(&mut &encoded[..])
}

impl Driver {
    /// Returns a driver with the real thresholds, and two in which every collection is large: with
    /// a row for each element, as at level 6, and with trees of tiny pages.
    pub(crate) fn layouts() -> [Self; 3] {
        let rows = Layout {
            small_max: [(0, 0); 2],
            ..Layout::default()
        };
        let pages = Layout {
            has_pages: true,
            page_bytes: 150,
            few_removals: 2,
            ..rows
        };
        [
            Self::default(),
            Self::with_layout(rows),
            Self::with_layout(pages),
        ]
    }

    pub(crate) fn with_layout(layout: Layout) -> Self {
        let mut driver = Self::default();
        driver.context.layout = layout;
        driver
    }

    /// Does one step of the upkeep of the collection in `row`, as the sweeper does.
    pub(crate) fn keep_up(&mut self, row: &Bytes, is_short: bool) -> Option<Upkeep> {
        let call = Upkeep::calls(row)[usize::from(is_short)].clone();
        let reply = self.execute(&[Unit::Call(call)]).remove(0);
        Upkeep::of_reply(reply).ok().flatten()
    }

    /// Does all upkeep of `key`. Returns the number of steps.
    pub(crate) fn finish_upkeep(&mut self, key: &str) -> usize {
        let row = Database::default().row(key.as_bytes()).expect("a key");
        std::iter::from_fn(|| self.keep_up(&row, false)).count()
    }

    #[track_caller]
    pub(crate) fn check(&mut self, line: &str, expected: &str) {
        assert_eq!(
            self.show(line),
            expected,
            "{line:.200} with {:?}",
            self.context.layout
        );
    }

    pub(crate) fn show(&mut self, line: &str) -> String {
        show(&self.call(line))
    }

    pub(crate) fn call(&mut self, line: &str) -> Reply {
        self.execute(&[unit(line)]).remove(0)
    }

    pub(crate) fn call_args(&mut self, args: Vec<Bytes>) -> Reply {
        self.execute(&[unit_of(args)]).remove(0)
    }

    pub(crate) fn exec(&mut self, lines: &[&str]) -> Reply {
        let (units, watched) = (lines.iter().copied().map(unit).collect(), Vec::new());
        self.execute(&[Unit::Exec(Exec::new(units, watched))])
            .remove(0)
    }

    pub(crate) fn eval(&mut self, source: &str, keys: &[&str], args: &[&str]) -> Reply {
        let bytes = |text: &&str| Bytes::copy_from_slice(text.as_bytes());
        let database = Database::default();
        let eval = Eval {
            script: Script::new(bytes(&source)).into(),
            database,
            keys: keys.iter().map(bytes).collect(),
            rows: keys
                .iter()
                .map(|key| database.row(key.as_bytes()).expect("a key"))
                .collect(),
            args: args.iter().map(bytes).collect(),
            is_read_only: false,
            readable: vec![KeyRange::all()],
        };
        self.execute(&[Unit::Eval(eval.into())]).remove(0)
    }

    /// Runs and commits a group.
    pub(crate) fn execute(&mut self, units: &[Unit]) -> Vec<Reply> {
        match self.plan(Rows::default(), units) {
            Ok(run) => {
                assert!(self.commit(run.commit));
                run.replies
            }
            Err(Void::TooLarge) => vec![Reply::error("ERR too large")],
            Err(void) => vec![Reply::error(format!("ERR {void:?}"))],
        }
    }

    /// Runs units with the reads that they ask for, beyond `rows`.
    pub(crate) fn plan(&mut self, rows: Rows, units: &[Unit]) -> Result<Run, Void> {
        let has_script = units.iter().any(|unit| unit.first_script().is_some());
        self.reads_ahead = !units.iter().all(Unit::is_read);
        let mut interpreter = Interpreter::new();
        let named = units
            .iter()
            .filter(|unit| !unit.is_overwrite())
            .flat_map(Unit::rows);
        let needs = Needs {
            rows: named.filter(|key| !rows.has_read(key)).collect(),
            ..Needs::default()
        };
        self.repeat(rows, needs, |rows, context, source| {
            let scripting = Scripting {
                interpreter: &mut interpreter,
                clock: &mut StoppedClock,
            };
            run(
                units,
                rows,
                context,
                has_script.then_some((scripting, source as &mut dyn RowSource)),
            )
        })
    }

    /// Runs and commits `command`, which is suspended for its reads if it `is_script`.
    pub(crate) fn transact<T>(
        &mut self,
        is_script: bool,
        command: impl Fn(&mut Buffer<'_>) -> T,
    ) -> T {
        let run = self.repeat(
            Rows::default(),
            Needs::default(),
            |rows, context, source| {
                let mut buffer = Buffer::new(rows, context);
                buffer.source = is_script.then_some(source as &mut dyn RowSource);
                Ok((command(&mut buffer), buffer.into_commit()?))
            },
        );
        let (result, commit) = run.expect("the command fits a batch");
        assert!(self.commit(commit));
        result
    }

    /// Runs `run` with the reads and the upkeep that it asks for.
    fn repeat<T>(
        &mut self,
        rows: Rows,
        needs: Needs,
        mut run: impl FnMut(&Rows, Context, &mut Reads<'_>) -> Result<T, Void>,
    ) -> Result<T, Void> {
        let result = self.attempt(rows, needs, &mut run);
        let Err(Void::Upkeep(awaited, row)) = result else {
            return result;
        };
        while self
            .keep_up(&row, false)
            .is_some_and(|done| done <= awaited)
        {}
        self.attempt(Rows::default(), Needs::default(), run)
    }

    fn attempt<T>(
        &mut self,
        rows: Rows,
        mut needs: Needs,
        mut run: impl FnMut(&Rows, Context, &mut Reads<'_>) -> Result<T, Void>,
    ) -> Result<T, Void> {
        self.position += 1;
        let context = Context {
            now_us: self.now_ms * 1000,
            seed: mix(self.position),
            nonce: mix(!self.position),
            ..self.context.clone()
        };
        let mut reads = self.reads(rows);
        let result = loop {
            if reads.fetch(needs).is_none() {
                break Err(Void::TooLarge);
            }
            match run(&reads.rows.clone(), context.clone(), &mut reads) {
                Err(Void::Needs(more)) => needs = *more,
                result => break result,
            }
        };
        let (held_bytes, rows_read) = (reads.rows.element_bytes(), reads.rows_read.into_inner());
        (self.round_trips, self.rows_read) = (reads.round_trips, rows_read);
        self.held_bytes = held_bytes;
        result
    }

    fn reads(&self, rows: Rows) -> Reads<'_> {
        Reads {
            shard: self,
            rows,
            round_trips: 0,
            rows_read: AtomicUsize::new(0),
        }
    }

    /// Lists keys, also expired ones. A cursor is the position of the last row of its page.
    fn list(&self, query: &Query) -> Listing {
        let (seal, mut covered) = (self.context.seal, KeyRange::all());
        if let Some(position) = query.cursor.checked_sub(1) {
            let Some(last) = self.rows.keys().nth(position as usize) else {
                return Listing::UnknownCursor;
            };
            covered.start = key_after(last);
        }
        let all = (1..).zip(&self.rows).skip(query.cursor as usize);
        let mut matching = all.filter(|(_, (row, (value, ..)))| {
            query.ranges.iter().any(|range| range.contains(row))
                && seal.element(row).is_none()
                && query.matches(row, || kind_of(seal, row, value))
        });
        if query.lister == Lister::DbSize {
            return Listing::Count(matching.count());
        }
        let page = Vec::from_iter(matching.by_ref().take(query.found_max));
        let last = matching.next().and(page.last());
        covered.end = last.map(|(_, (row, _))| key_after(row));
        Listing::Keys(Found {
            rows: page.iter().map(|(_, (row, _))| (*row).clone()).collect(),
            covered,
            cursor: last.map_or(0, |(position, _)| *position),
        })
    }

    /// Applies a commit as the head does. Returns false if a condition fails.
    pub(crate) fn commit(&mut self, commit: Commit) -> bool {
        let holds = commit.conditions.iter().all(|condition| {
            match (&condition.expect, self.rows.get(&condition.key)) {
                (Expect::Version(expected), Some((_, version, _))) => expected.get() == *version,
                (Expect::Value(expected), Some((value, ..))) => expected == value,
                (expect, row) => *expect == row.map_or(Expect::Absent, |_| Expect::Present),
            }
        });
        if !holds {
            return false;
        }
        self.position += 1;
        for mut staging in commit
            .plan
            .generations
            .into_iter()
            .filter_map(|new| new.staging)
        {
            let ranges = staging
                .source
                .take()
                .map_or(Vec::new(), |(_, ranges)| ranges);
            let old = self
                .rows
                .iter()
                .filter(|(key, _)| ranges.iter().any(|range| range.contains(key)));
            let copies =
                staging.copies(old.map(|(key, row)| (key.clone(), row.0.clone())).collect());
            for (key, value) in copies.into_iter().chain(staging.into_written()) {
                self.rows.insert(key, (value, self.position, None));
            }
        }
        commit
            .changes
            .into_iter()
            .for_each(|change| self.apply(change));
        if let Some(cache) = &self.context.cache {
            commit
                .plan
                .successions
                .into_iter()
                .for_each(|succession| cache.advance(succession));
        }
        true
    }

    fn apply(&mut self, Change { key, op }: Change) {
        let (old, _, kept) = self.rows.remove(&key).unwrap_or_default();
        let at = op.ttl().map(|ttl| self.now_ms + ttl.as_millis() as i64);
        let (value, deadline) = match op {
            ChangeOp::Delete => return,
            ChangeOp::Put { value, .. } => (value, at),
            ChangeOp::PutKeepingTtl { value } => (value, kept),
            ChangeOp::SetTtl { .. } => (old, at),
            ChangeOp::Append { suffix } => ([old, suffix].concat().into(), kept),
            ChangeOp::Incr { by } => {
                let sum = parse_integer(&old).expect("an integer") + by;
                (sum.to_string().into(), kept)
            }
        };
        self.rows.insert(key, (value, self.position, deadline));
    }
}

struct StoppedClock;

impl ScriptClock for StoppedClock {
    fn is_slice_over(&mut self) -> bool {
        false
    }

    fn is_timed_out(&mut self) -> bool {
        false
    }
}

/// The reads of one transaction.
#[derive(Debug)]
struct Reads<'a> {
    shard: &'a Driver,
    rows: Rows,
    round_trips: usize,
    rows_read: AtomicUsize,
}

impl RowSource for Reads<'_> {
    /// Reads what is needed. A first read knows no exact TTL.
    fn fetch(&mut self, needs: Needs) -> Option<Rows> {
        let (shard, cache) = (self.shard, self.shard.context.cache.as_ref());
        self.round_trips += usize::from(!needs.is_empty());
        assert!(
            self.round_trips < 10_000,
            "the runs make no progress: {needs:?}"
        );
        for key in needs.rows.union(&needs.ttls) {
            let read = shard.rows.get(key).map(|(value, version, deadline)| Row {
                value: value.clone(),
                version: Seq::new(*version),
                expiry: match (*deadline, needs.ttls.contains(key)) {
                    (None, _) => Expiry::Never,
                    (Some(deadline), true) if deadline <= shard.now_ms => Expiry::Passed,
                    (Some(deadline), false) if deadline <= shard.now_ms => Expiry::Soon,
                    (Some(deadline), true) => Expiry::At(deadline),
                    (Some(_), false) => Expiry::Later,
                },
            });
            let read_time = self.rows.next_read_time();
            self.rows.insert(key.clone(), read, read_time);
            *self.rows_read.get_mut() += 1;
        }
        for query in &needs.listings {
            self.rows
                .insert_listing(query.clone(), shard.list(query).into());
        }
        for (revision, wants) in &needs.elements {
            let reader = Reader {
                storage: self,
                prefix: shard
                    .context
                    .seal
                    .element_prefix(&revision.key, revision.generation),
                reads_ahead: shard.reads_ahead,
            };
            let findings = reader.read(wants).now_or_never()?.ok()?;
            let known = self.rows.view(revision).or_else(|| cache?.get(revision));
            let mut view = known.unwrap_or_else(|| View::new(revision.clone()));
            let bytes = findings.iter().map(Finding::bytes).sum();
            view.learn(findings);
            cache.inspect(|cache| cache.insert(view.clone()));
            self.rows.insert_view(view, bytes);
        }
        (self.rows.bytes() <= REPLY_BYTES_MAX).then(|| self.rows.select(&needs))
    }
}

impl Storage<()> for Reads<'_> {
    fn get<'a>(&'a self, keys: &'a [Bytes]) -> BoxFuture<'a, Result<Vec<Option<Bytes>>, ()>> {
        self.rows_read.fetch_add(keys.len(), Ordering::Relaxed);
        let values = keys
            .iter()
            .map(|key| Some(self.shard.rows.get(key)?.0.clone()));
        ready(Ok(values.collect())).boxed()
    }

    fn scan(&self, page: Page) -> BoxFuture<'_, Result<Scanned, ()>> {
        let mut all = self
            .shard
            .rows
            .range(page.range.start..page.range.end.expect("an end"));
        let next = |_| {
            let (key, (value, ..)) = match page.direction {
                Direction::Forward => all.next()?,
                Direction::Backward => all.next_back()?,
            };
            Some((
                key.clone(),
                if page.is_keys_only {
                    Bytes::new()
                } else {
                    value.clone()
                },
            ))
        };
        let rows = Vec::from_iter((0..page.rows_max).map_while(next));
        self.rows_read.fetch_add(rows.len(), Ordering::Relaxed);
        let is_last = (rows.len() as u64) < page.rows_max;
        ready(Ok((rows, is_last))).boxed()
    }

    fn hold(&self, _: usize) -> Result<(), ()> {
        Ok(())
    }
}
