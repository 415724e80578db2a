//! The sequencer's queues: for each contended row, the groups that wait to run, in order of arrival.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::messages::{Grant, Request};
use crate::transaction::Forecast;

/// Time after which a holder loses its ticket, because its node may be silent.
pub(super) const HOLD_MAX: Duration = Duration::from_millis(200);
/// Age at which a forecast is dropped. Its batch has probably committed, so a read shows more.
const FORECAST_AGE_MAX: Duration = Duration::from_millis(100);
/// Bounds on the queues. A request beyond them is granted at once, without a position.
const ROWS_MAX: usize = 256;
const TICKETS_PER_ROW_MAX: usize = 256;

/// A listener, by a number that the sequencer gives to its connection.
pub(super) type Peer = u64;

#[derive(Debug, Default)]
pub(super) struct Queues(BTreeMap<Bytes, Queue>);

#[derive(Debug, Default)]
struct Queue {
    /// The tickets, with their listeners. The first is the holder.
    tickets: VecDeque<(Peer, u64)>,
    /// The time of the holder's grant. It is `None` only if there are no tickets.
    granted: Option<Instant>,
    /// The last forecast, with its sender and its time.
    forecast: Option<(Peer, Instant, Forecast)>,
}

impl Queues {
    /// Handles a request. Returns the grant that it causes, and its recipient.
    pub(super) fn step(
        &mut self,
        now: Instant,
        peer: Peer,
        request: Request,
    ) -> Option<(Peer, Grant)> {
        match request {
            Request::Take { row, ticket } => {
                if !self.0.contains_key(&row) {
                    self.0.retain(|_, queue| queue.is_in_use(now));
                }
                let has_room = match self.0.get(&row) {
                    Some(queue) => queue.tickets.len() < TICKETS_PER_ROW_MAX,
                    None => self.0.len() < ROWS_MAX,
                };
                if !has_room {
                    return Some((peer, Grant::without_forecast(ticket)));
                }
                let queue = self.0.entry(row).or_default();
                queue.tickets.push_back((peer, ticket));
                queue.advance(now)
            }
            Request::Return {
                row,
                ticket,
                forecast,
            } => {
                let queue = self.0.get_mut(&row)?;
                if queue.remove(|held| held == (peer, ticket)) && !forecast.rows().is_empty() {
                    queue.forecast = Some((peer, now, forecast));
                }
                queue.advance(now)
            }
        }
    }

    /// Removes the tickets of a listener whose connection has ended. Returns the grants.
    pub(super) fn remove_peer(&mut self, now: Instant, peer: Peer) -> Vec<(Peer, Grant)> {
        let advance = |queue: &mut Queue| {
            queue.remove(|(owner, _)| owner == peer);
            queue.advance(now)
        };
        self.0.values_mut().filter_map(advance).collect()
    }
}

impl Queue {
    fn is_in_use(&self, now: Instant) -> bool {
        // Every waiter has given up by then.
        let is_held = self.granted.is_some_and(|at| now - at < 4 * HOLD_MAX);
        is_held || (self.forecast.as_ref()).is_some_and(|(_, at, _)| now - *at < FORECAST_AGE_MAX)
    }

    /// Removes the matching tickets. Returns true if the holder was among them.
    fn remove(&mut self, matches: impl Fn((Peer, u64)) -> bool) -> bool {
        let was_holder = self.tickets.front().is_some_and(|first| matches(*first));
        self.tickets.retain(|ticket| !matches(*ticket));
        self.granted.take_if(|_| was_holder);
        was_holder
    }

    /// Grants the first ticket, unless a holder still has time. It needs no timer, because a waiter
    /// returns its ticket when it gives up.
    fn advance(&mut self, now: Instant) -> Option<(Peer, Grant)> {
        if self.granted.take_if(|at| now - *at >= HOLD_MAX).is_some() {
            self.tickets.pop_front();
        }
        let (peer, ticket) = *self.tickets.front().filter(|_| self.granted.is_none())?;
        self.granted = Some(now);
        self.forecast
            .take_if(|(_, at, _)| now - *at >= FORECAST_AGE_MAX);
        let mut grant = Grant::without_forecast(ticket);
        if let Some((writer, _, forecast)) = &self.forecast {
            (grant.has_rival, grant.forecast) = (*writer != peer, forecast.clone());
        }
        Some((peer, grant))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::Predicted;

    fn take(row: impl Into<Bytes>) -> Request {
        let row = row.into();
        Request::Take { row, ticket: 7 }
    }

    fn give_back(forecast: &Forecast) -> Request {
        Request::Return {
            row: "hot".into(),
            ticket: 7,
            forecast: forecast.clone(),
        }
    }

    fn forecast() -> Forecast {
        let mut forecast = Forecast::default();
        forecast.push("hot".into(), Predicted::Absent);
        forecast
    }

    #[test]
    fn tickets_are_granted_in_order_with_the_last_recent_forecast() {
        let (mut queues, now) = (Queues::default(), Instant::now());
        let (plain, nothing) = (Grant::without_forecast(7), Forecast::default());
        assert_eq!(queues.step(now, 1, take("hot")), Some((1, plain.clone())));
        for peer in 2..=5 {
            assert_eq!(queues.step(now, peer, take("hot")), None);
        }
        assert_eq!(queues.step(now, 3, give_back(&nothing)), None);
        let informed = Grant {
            has_rival: true,
            forecast: forecast(),
            ..plain.clone()
        };
        let granted = queues.step(now, 1, give_back(&forecast()));
        assert_eq!(granted, Some((2, informed.clone())));
        let granted = queues.step(now, 2, give_back(&nothing));
        assert_eq!(granted, Some((4, informed)));
        assert_eq!(queues.remove_peer(now + FORECAST_AGE_MAX, 4), [(5, plain)]);
    }

    #[test]
    fn a_silent_holder_loses_its_ticket_and_its_late_forecast_is_ignored() {
        let (mut queues, now) = (Queues::default(), Instant::now());
        let (plain, late) = (Grant::without_forecast(7), now + HOLD_MAX);
        queues.step(now, 1, take("hot"));
        queues.step(now, 2, take("hot"));
        assert_eq!(queues.step(late, 3, take("hot")), Some((2, plain.clone())));
        assert_eq!(queues.step(late, 1, give_back(&forecast())), None);
        assert_eq!(queues.remove_peer(late, 2), [(3, plain)]);
    }

    #[test]
    fn the_queues_are_bounded_and_abandoned_ones_make_room() {
        let (mut queues, now) = (Queues::default(), Instant::now());
        for peer in 0..=TICKETS_PER_ROW_MAX {
            let is_granted = queues.step(now, peer as Peer, take("hot")).is_some();
            assert_eq!(is_granted, peer % TICKETS_PER_ROW_MAX == 0);
        }
        for row in 0..2 * ROWS_MAX {
            assert!(queues.step(now, 1, take(row.to_string())).is_some());
        }
        assert_eq!(queues.0.len(), ROWS_MAX);
        queues.step(now + 4 * HOLD_MAX, 1, take("new"));
        assert_eq!(queues.0.len(), 1);
    }
}
