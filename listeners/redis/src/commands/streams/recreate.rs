//! The commands that make a stream again in a Redis 7, with its groups and their pending entries.
//!
//! `XCLAIM` makes only an existing entry pending. An entry that is pending but deleted is therefore
//! added with a dummy field, claimed, and removed again. No command sets a consumer's idle time.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::group::{Group, Pending};
use super::id::Id;
use super::stream::{CONSUMERS, Stream, words_of};
use crate::collection::Direction::Forward;
use crate::collection::successor;
use crate::commands::recreate::{Command, Cursor, Step, command};
use crate::eval::Buffer;
use crate::keyspace::key_of;
use crate::reply::Reply;

/// The parts of a stream, in the order of their commands.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::commands) enum Stage {
    #[default]
    Groups,
    Consumers,
    Entries,
    /// They come last, because every added or removed entry changes them.
    Counters,
}

/// Returns the commands for the next part of the stream in `row`.
pub(in crate::commands) fn step(
    buffer: &mut Buffer<'_>,
    row: &Bytes,
    cursor: &Cursor,
    limit: u64,
) -> Result<Step, Reply> {
    let (stream, key) = (&mut Stream::open(buffer, row)?, key_of(row));
    let (groups, mut commands) = (Group::all(stream), Vec::new());
    let on_group = |name, group: &Bytes, rest: &[Bytes]| {
        command(name, [&[key.clone(), group.clone()], rest].concat())
    };
    // The start of this stage's next step if there is one, and the following stage.
    let (start, following) = match cursor.stage {
        Stage::Groups => {
            let create = |name| on_group("XGROUP CREATE", name, &["0".into(), "MKSTREAM".into()]);
            commands.extend(groups.iter().map(|group| create(&group.name)));
            let any = Bytes::new();
            if groups.is_empty() && stream.len() == 0 {
                commands.extend([create(&any), on_group("XGROUP DESTROY", &any, &[])]);
            }
            (None, Stage::Consumers)
        }
        Stage::Consumers => {
            let rest = cursor.rest();
            let found = stream.collection.range(CONSUMERS, &rest, Forward, 0, limit);
            commands.extend(found.iter().filter_map(|element| {
                let own = |group| Some((group, Group::consumer_in(group, &element.name)?));
                let (group, name) = groups.iter().find_map(own)?;
                Some(on_group("XGROUP CREATECONSUMER", &group.name, &[name]))
            }));
            let last = found.get(limit as usize - 1);
            (last.map(|last| successor(&last.name)), Stage::Entries)
        }
        Stage::Entries => {
            let first = Id::of_name(&cursor.start);
            let last = add_entries(stream, &key, &groups, first, limit, &mut commands);
            (last.next().map(|next| next.name(&[])), Stage::Counters)
        }
        Stage::Counters => {
            let meta = stream.meta;
            let words = [
                key.clone(),
                meta.last.text(),
                "ENTRIESADDED".into(),
                meta.added.to_string().into(),
                "MAXDELETEDID".into(),
                meta.deleted_max.min(meta.last).text(),
            ];
            commands.push(command("XSETID", words));
            commands.extend(groups.iter().map(|group| {
                let read = group.entries_read.unwrap_or(-1).to_string().into();
                let words = [group.last_delivered.text(), "ENTRIESREAD".into(), read];
                on_group("XGROUP SETID", &group.name, &words)
            }));
            let next = None;
            return Ok(Step { commands, next });
        }
    };
    let next = Some(Cursor {
        stage: start.as_ref().map_or(following, |_| cursor.stage),
        start: start.unwrap_or_default(),
        passed: 0,
    });
    Ok(Step { commands, next })
}

/// Adds the commands for the IDs from `first` on, up to the one that it returns. Among those, the
/// stream and each group have at most `limit` entries.
fn add_entries(
    stream: &mut Stream<'_, '_>,
    key: &Bytes,
    groups: &[Group],
    first: Id,
    limit: u64,
    commands: &mut Vec<Command>,
) -> Id {
    let entries = stream.range(&(first..=Id::MAX), Forward, limit);
    let mut last = entries.get(limit as usize - 1).map_or(Id::MAX, |it| it.id);
    let with_claims = entries
        .into_iter()
        .map(|it| (it.id, (it.fields, Vec::new())));
    let mut by_id = BTreeMap::from_iter(with_claims);
    for group in groups {
        let found = group.pending_range(stream, None, &(first..=last), limit);
        last = found.get(limit as usize - 1).map_or(last, |it| it.id);
        for pending in found {
            let (_, claims) = by_id.entry(pending.id).or_default();
            claims.push(claim(key, group, pending));
        }
    }
    for (id, (fields, claims)) in by_id.into_iter().take_while(|(id, _)| *id <= last) {
        let is_deleted = fields.is_none();
        let words = fields.map_or(vec![Bytes::new(); 2], |fields| words_of(fields).collect());
        commands.push(command(
            "XADD",
            [key.clone(), id.text()].into_iter().chain(words),
        ));
        commands.extend(claims);
        if is_deleted && (stream.len() == 0 || id < stream.meta.first) {
            // `XDEL` would raise the greatest deleted ID, which `XSETID` cannot set back to zero.
            commands.push(command("XTRIM", [key.clone(), "MAXLEN".into(), "0".into()]));
        } else if is_deleted {
            commands.push(command("XDEL", [key.clone(), id.text()]));
        }
    }
    last
}

fn claim(key: &Bytes, group: &Group, pending: Pending) -> Command {
    let mut words = command(
        "XCLAIM",
        [key.clone(), group.name.clone(), pending.consumer],
    );
    words.extend([
        "0".into(),
        pending.id.text(),
        "FORCE".into(),
        "JUSTID".into(),
    ]);
    words.extend(["TIME".into(), pending.delivered_ms.to_string().into()]);
    words.extend(["RETRYCOUNT".into(), pending.deliveries.to_string().into()]);
    words
}
