//! The entrance to the driver for clients' writes. It bounds the memory of those that wait, apart
//! from the peers' messages, and leaves their order to the driver.

use catena_proto::ids::ShardId;
use catena_shares::{Demand, Party};

use super::ServerContext;
use crate::replica::Submission;
use crate::runtime::base::inbox::Full;
use crate::runtime::state::work::{Work, Writes};

impl ServerContext {
    /// Passes writes to the driver, or returns them if the budget and the party's share are used
    /// up. [`Writes::demand`] describes `demand`.
    pub(super) fn submit(
        &self,
        party: Party,
        demand: Option<Demand>,
        mut requests: Vec<(ShardId, Submission)>,
    ) -> Result<(), Full<Vec<(ShardId, Submission)>>> {
        // Unused capacity would sit in the inbox without being counted.
        requests.shrink_to_fit();
        let bytes = requests.iter().map(|(_, write)| write.bytes()).sum();
        let Some(share) = self.waiting_writes.try_take(party, bytes) else {
            return Err(Full(requests));
        };
        self.inbox.push(Work::Requests(Writes {
            requests,
            share,
            demand,
        }));
        Ok(())
    }
}
