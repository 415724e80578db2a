//! Comparisons between an engine and the model. An error describes the first difference.

use std::fmt::Debug;

use bytes::Bytes;
use catena_chainnode::engine::{Engine, EngineError, ExpiredKeys, PageLimit, StoredRow, View};
use catena_proto::config::KeyRange;
use catena_proto::ids::LogTime;

use crate::engine_model::model::{Model, SHARDS, Shard, State};

/// The outcome of a check or a step.
pub(crate) type Checked<T = ()> = Result<T, String>;

const UNLIMITED: PageLimit = PageLimit {
    rows: usize::MAX,
    bytes: usize::MAX,
};
/// The maximum number of existing rows that are also read individually when an entire state is
/// compared.
const POINT_READS_MAX: usize = 64;

/// Turns an engine's error into a failure of the test.
pub(crate) fn ok<T>(result: Result<T, EngineError>) -> Checked<T> {
    result.map_err(|error| error.to_string())
}

fn equal<T: PartialEq + Debug>(what: &str, found: &T, expected: &T) -> Checked {
    if found == expected {
        return Ok(());
    }
    Err(format!("{what} is {found:?}, expected {expected:?}"))
}

fn same_row(key: &Bytes, found: Option<&StoredRow>, expected: Option<&StoredRow>) -> Checked {
    if found == expected {
        return Ok(());
    }
    let describe = |row: Option<&StoredRow>| match row {
        Some(row) => format!("version {} ({} bytes)", row.version, row.value.len()),
        None => "no row".to_owned(),
    };
    let key = key.slice(..key.len().min(16));
    let (found, expected) = (describe(found), describe(expected));
    Err(format!("key {key:?} has {found}, expected {expected}"))
}

/// Reads each of `keys` from the engine, through its row cache, and compares the result with
/// `state`.
pub(crate) fn gets<'a>(
    engine: &dyn Engine,
    state: &State,
    keys: impl IntoIterator<Item = &'a Bytes>,
) -> Checked {
    keys.into_iter()
        .try_for_each(|key| same_row(key, ok(engine.get(key))?.as_ref(), state.rows.get(key)))
}

pub(crate) fn page(
    view: &dyn View,
    state: &State,
    range: &KeyRange,
    limit: PageLimit,
    reverse: bool,
) -> Checked {
    let found = ok(view.page(range, limit, reverse))?;
    let expected = state.page(range, limit, reverse);
    if found == expected {
        return Ok(());
    }
    for (key, row) in &found.rows {
        same_row(key, Some(row), state.rows.get(key))?;
    }
    for (at, (key, row)) in expected.rows.iter().enumerate() {
        let found = found.rows.get(at).filter(|(other, _)| other == key);
        same_row(key, found.map(|(_, row)| row), Some(row))?;
    }
    let (found, expected) = (
        (found.rows.len(), found.more),
        (expected.rows.len(), expected.more),
    );
    equal("the page's (rows, more)", &found, &expected)
}

/// Compares the entire contents of an engine's view with `state`.
pub(crate) fn entire_view(view: &dyn View, state: &State) -> Checked {
    for shard in SHARDS {
        let (progress, sessions) = (view.progress(shard.id()), view.sessions(shard.id()));
        equal("the progress", &ok(progress)?, state.progress(shard))?;
        equal("the session list", &ok(sessions)?, &state.sessions(shard))?;
        let owners = ok(view.session_owners(shard.id()))?;
        equal("the owner list", &owners, state.session_owners(shard))?;
        let open = ok(view.transactions(shard.id()))?;
        equal("the open records", &open, &state.transactions(shard))?;
    }
    for reverse in [false, true] {
        page(view, state, &KeyRange::all(), UNLIMITED, reverse)?;
    }
    let stride = 1 + state.rows.len() / POINT_READS_MAX;
    for (key, row) in state.rows.iter().step_by(stride) {
        same_row(key, ok(view.get(key))?.as_ref(), Some(row))?;
    }
    Ok(())
}

/// Checks a search for expired rows. An engine bounds its work per call, so it may return fewer
/// keys than are due; then `next` must tell the caller to search again.
pub(crate) fn due(
    found: &ExpiredKeys,
    state: &State,
    shard: Shard,
    until: LogTime,
    keys_max: usize,
) -> Checked {
    equal("as_of", &found.as_of, &state.progress(shard).applied)?;
    let expiring = state.expiring(shard);
    let due_count = expiring.partition_point(|(.., expires)| *expires <= until);
    let count = found.keys.len();
    if count > due_count.min(keys_max) {
        return Err(format!(
            "{count} keys, of {due_count} due and {keys_max} requested"
        ));
    }
    for (found, expected) in found.keys.iter().zip(&expiring) {
        equal("a due key", found, expected)?;
    }
    match expiring.get(count) {
        Some((.., expires)) if found.next.is_none_or(|next| next > *expires) => Err(format!(
            "the next expiry is {:?}, but a row expires at {expires:?}",
            found.next
        )),
        _ => Ok(()),
    }
}

/// Finds the prefix of the unflushed mutations that a reopened engine holds. Returns that state
/// and the number of mutations that were lost.
pub(crate) fn recovered(view: &dyn View, model: Model) -> Checked<(State, usize)> {
    let progress = SHARDS.iter().map(|shard| ok(view.progress(shard.id())));
    let progress = progress.collect::<Checked<Vec<_>>>()?;
    let applied: Vec<_> = progress.iter().map(|found| found.applied).collect();
    let mut state = model.durable;
    let flushed = SHARDS.map(|shard| state.progress(shard).applied);
    let mut why =
        format!("progress {applied:?} is no prefix that includes the flushed {flushed:?}");
    let mut rest = model.unflushed.iter();
    loop {
        // Several prefixes can have the same progress, because a wipe may reset it.
        if SHARDS
            .iter()
            .map(|shard| state.progress(*shard))
            .eq(&progress)
        {
            match entire_view(view, &state) {
                Ok(()) => return Ok((state, rest.len())),
                Err(difference) => why = difference,
            }
        }
        match rest.next() {
            Some(mutation) => state.mutate(mutation),
            None => return Err(why),
        }
    }
}
