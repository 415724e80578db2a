//! The events of the index as a watch receives them.

use bytes::Bytes;
use prost::length_delimiter_len;

use crate::error::Result;
use crate::index::{Event, Record};
use crate::kv::encoded_bytes;
use crate::store::Store;
use crate::wire;
use crate::wire::event::EventType;

/// The options in the request of a watch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wants {
    pub(super) puts: bool,
    pub(super) deletes: bool,
    pub(super) previous: bool,
    pub(super) fragments: bool,
    pub(super) progress: bool,
}

impl Wants {
    pub(super) const fn includes(self, event: &Event) -> bool {
        if event.put.is_some() {
            self.puts
        } else {
            self.deletes
        }
    }

    fn previous_of(self, event: &Event) -> Option<Record> {
        event.previous.filter(|_| self.previous)
    }
}

/// Returns the record that an event reports. That of a deletion has only its revision.
fn reported(event: &Event) -> Record {
    event.put.unwrap_or(Record {
        modified: event.revision,
        ..Record::default()
    })
}

/// Returns the size of an event as an element of `events`.
pub(super) fn event_bytes(event: &Event, wants: Wants) -> usize {
    let records = [Some(reported(event)), wants.previous_of(event)];
    let records = records.iter().flatten();
    let key_values = records.map(|record| encoded_bytes(&event.key, record, false));
    // The type of a put is the default, which is left out.
    let type_bytes = if event.put.is_some() { 0 } else { 2 };
    let bytes = type_bytes + key_values.sum::<usize>();
    1 + length_delimiter_len(bytes) + bytes
}

/// Reads the values of events. The caller has reserved their memory.
pub(super) async fn with_values(
    store: &Store,
    events: &[&Event],
    wants: Wants,
) -> Result<Vec<wire::Event>> {
    let mut records = Vec::with_capacity(events.len());
    for event in events {
        let both = event.put.into_iter().chain(wants.previous_of(event));
        records.extend(both.map(|record| (event.key.clone(), record)));
    }
    let mut values = store.shared_values(&records).await?.into_iter();
    let events = events
        .iter()
        .map(|event| convert(event, wants, &mut values));
    Ok(events.collect())
}

/// Returns the message of an event, and takes its values from `values`.
fn convert(event: &Event, wants: Wants, values: &mut impl Iterator<Item = Bytes>) -> wire::Event {
    let key = Bytes::copy_from_slice(&event.key);
    let (kind, value) = match event.put {
        Some(_) => (EventType::Put, values.next()),
        None => (EventType::Delete, None),
    };
    let kv = reported(event).key_value(key.clone(), value.unwrap_or_default());
    let previous = wants.previous_of(event);
    wire::Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv: previous.map(|record| record.key_value(key, values.next().unwrap_or_default())),
    }
}

#[cfg(test)]
mod tests {
    use proptest::option;
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    fn record() -> impl Strategy<Value = Record> {
        let value_bytes = prop_oneof![0..200u32, 16_200..16_400u32];
        (1..i64::MAX, value_bytes).prop_map(|(modified, value_bytes)| Record {
            modified,
            version: 1,
            value_bytes,
            ..Record::default()
        })
    }

    proptest! {
        #[test]
        fn the_announced_size_is_that_of_the_encoding(
            key_bytes in 1..300usize,
            revision in 1..i64::MAX,
            put in option::of(record()),
            previous in option::of(record()),
            wants_previous: bool,
        ) {
            let event = Event { revision, key: vec![1; key_bytes].into(), put, previous };
            let wants = Wants {
                puts: true,
                deletes: true,
                previous: wants_previous,
                fragments: false,
                progress: false,
            };
            let records = put.into_iter().chain(previous);
            let mut values = records.map(|record| vec![2; record.value_bytes as usize].into());
            let events = vec![convert(&event, wants, &mut values)];
            let response = wire::WatchResponse { events, ..wire::WatchResponse::default() };
            prop_assert_eq!(event_bytes(&event, wants), response.encoded_len());
        }
    }
}
