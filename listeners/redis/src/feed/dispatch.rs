//! Turns the changes that a watch reports into wake-ups and mail.

use std::sync::Arc;

use bytes::Bytes;
use catena_client::{KeyChange, WatchEvent};
use catena_composite::Generation;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use super::sequencer::Sequencer;
use super::{Delivery, Feed, Position, Scope};
use crate::commands::Topic;
use crate::commands::messaging::{KEYEVENT, KEYSPACE, channel_row};
use crate::keyspace::{database_of, key_of};
use crate::store::now_us;
use crate::transaction::events::{Class, MessageRow, Notification};

/// The most changes that are compared with the tracked prefixes in one step.
const STEP_ROWS_MAX: usize = 256;

impl Feed {
    pub(super) async fn dispatch_messages(&self, events: &[WatchEvent], sequencer: &mut Sequencer) {
        let (seal, now_us) = (self.store.seal(), now_us());
        for event in events {
            if let KeyChange::Put(value) = &event.now
                && let Some(row) = MessageRow::parse(seal, &event.key, value)
            {
                sequencer.add(row, (event.shard, event.seq), now_us);
            }
        }
        for (message, at) in sequencer.take_ready(now_us) {
            let delivery = Delivery {
                row: channel_row(&message.channel),
                channel: message.channel,
                payload: message.payload,
                at,
            };
            self.deliver(message.topic, delivery).await;
        }
    }

    pub(super) async fn dispatch_changes(self: &Arc<Self>, scope: &Scope, events: &[WatchEvent]) {
        let seal = self.store.seal();
        for event in events {
            self.waiters.lock().on_change(scope, seal, event);
        }
        if *scope != Scope::Keys || events.is_empty() {
            return;
        }
        self.refresh_setting(Instant::now()).await;
        for record in events.chunk_by(|left, right| left.seq == right.seq) {
            let at = (record[0].shard, record[0].seq);
            let (rows, notifications) = self.read_record(record);
            for rows in rows.chunks(STEP_ROWS_MAX) {
                self.interests.lock().invalidate(rows, at);
                consume_budget().await;
            }
            for notification in notifications {
                self.announce(&notification, at).await;
            }
        }
    }

    /// Returns the rows of the keys that a record has changed, and its notifications in order.
    fn read_record<'a>(&self, record: &'a [WatchEvent]) -> (Vec<&'a Bytes>, Vec<Notification>) {
        let (seal, mut rows, mut notifications) = (self.store.seal(), Vec::new(), Vec::new());
        for event in record
            .iter()
            .filter(|event| database_of(&event.key).is_some())
        {
            match (seal.element(&event.key), &event.now) {
                (None, change) => {
                    rows.push(&event.key);
                    if *change == KeyChange::Expired && self.flags().enables(Class::Expired) {
                        notifications.push(Notification {
                            ordinal: 0,
                            row: Bytes::copy_from_slice(&event.key),
                            event: "expired".into(),
                        });
                    }
                }
                (Some(element), KeyChange::Put(value))
                    if element.generation == Generation::EVENTS =>
                {
                    let events = Notification::parse(element.key, value, self.flags());
                    notifications.extend(events.unwrap_or_default());
                }
                (Some(_), _) => {}
            }
        }
        notifications.sort_by_key(|notification| notification.ordinal);
        (rows, notifications)
    }

    async fn announce(&self, Notification { row, event, .. }: &Notification, at: Position) {
        let (flags, key) = (self.flags(), &key_of(row));
        let database = database_of(row).unwrap_or_default().index();
        for (is_enabled, start, name, payload) in [
            (flags.has_keyspace(), KEYSPACE, key, event),
            (flags.has_keyevent(), KEYEVENT, event, key),
        ] {
            if is_enabled {
                let delivery = Delivery {
                    channel: [format!("{start}{database}__:").as_bytes(), name]
                        .concat()
                        .into(),
                    payload: payload.clone(),
                    row: row.clone(),
                    at,
                };
                self.deliver(Topic::Channel, delivery).await;
            }
        }
    }
}
