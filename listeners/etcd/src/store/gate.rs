//! The gate, which stands in for a turn while the head still runs release 0.4 and grants none (K7).
//!
//! Below protocol level 5, every change of a key requires the row `gate` to be absent. No result
//! depends on the row, so it may expire at any time.

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Client, Expect};

use super::{Outcome, Store};

/// The time for which a listener that dies with the gate blocks all writes.
const GATE_TTL: Duration = Duration::from_secs(2);

/// A gate that this listener has put. Dropping it has it removed.
pub(crate) struct Gate {
    client: Client,
    row: Bytes,
    /// The contents of the row, which no other gate has.
    token: Bytes,
}

impl Store {
    /// Holds back the other writers of the namespace. Returns `None` from level 5 on, if another
    /// listener has the gate, or after an error; the write then takes its chance.
    pub(crate) async fn close_gate(&self) -> Option<Gate> {
        if self.namespace.has_rows_of_0_5() {
            return None;
        }
        // It exists before the put, which takes effect even if the call is canceled.
        let gate = Gate {
            client: self.client.clone(),
            row: self.rows().gate.clone(),
            token: format!("{:016x}", getrandom::u64().ok()?).into(),
        };
        let batch = Batch::new().expect(gate.row.clone(), Expect::Absent);
        let batch = batch.put_with_ttl(gate.row.clone(), gate.token.clone(), GATE_TTL);
        matches!(self.execute(batch).await, Ok(Outcome::Written(_))).then_some(gate)
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        // This gate may have expired, and another listener may have put its own.
        let own = Expect::Value(self.token.clone());
        let batch = Batch::new().expect(self.row.clone(), own);
        let (client, batch) = (self.client.clone(), batch.delete(self.row.clone()));
        // After a failure, the gate expires.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { drop(client.batch(batch.within_one_shard()).await) });
        }
    }
}
