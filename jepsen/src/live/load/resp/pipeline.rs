//! The `resp-pipeline` workload: the commands of a connection take effect in order, also across
//! keys and shards.
//!
//! One client sends pipelines of writes and reads to a group of keys, and the others send pipelines
//! of reads. With one writer, the order of each key's values is known, which
//! [`crate::check::pipeline`] needs.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::rng::Rng;

use super::client::RespClient;
use super::request::Request;
use crate::live::load::Workload;
use crate::live::load::keys::Keys;
use crate::live::load::worker::Worker;

/// Number of groups in use at a time. With one, the readers see most of the writer's pipelines.
pub(in crate::live::load) const ACTIVE_KEYS: u32 = 1;
/// Pipelines per group before it is replaced with a new one.
pub(in crate::live::load) const USES_MAX: u32 = 200;
/// A shard boundary that has two keys of each group on either side.
pub(in crate::live::load) const SPLIT_KEY: &str = "resp/0/pipeline/m";
/// The first part of the names of a group's keys.
const MEMBERS: [&str; 4] = ["a/", "b/", "y/", "z/"];
/// Most requests in a pipeline. A broken connection leaves them all unknown, which slows the
/// search.
const DEPTH_MAX: u64 = 8;

/// Draws the number of requests in a pipeline.
pub(super) fn depth(rng: &mut Rng) -> u64 {
    2 + rng.below(DEPTH_MAX - 1)
}

/// Returns the keys of a group.
pub(super) fn members(group: &Bytes) -> [Bytes; 4] {
    let (prefix, number) = group.split_at(Workload::RespPipeline.prefix().len());
    MEMBERS.map(|member| [prefix, member.as_bytes(), number].concat().into())
}

/// Sends pipelines until the segment ends.
pub(in crate::live::load) async fn run(mut worker: Worker, groups: Arc<Keys>, is_writer: bool) {
    let mut client = RespClient::new(&mut worker);
    while client.should_continue().await {
        let worker = &mut *client.worker;
        let keys = members(&groups.draw(&mut worker.rng));
        let count = depth(&mut worker.rng);
        let request = |_| {
            let key = keys[worker.rng.index(keys.len())].clone();
            if is_writer && !worker.rng.one_in(3) {
                Request::set(key, worker.fresh_value())
            } else {
                Request::get(key)
            }
        };
        let requests: Vec<Request> = (0..count).map(request).collect();
        client.pipeline(&requests).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_spans_the_shard_boundary() {
        let group = format!("{}00001/0007", Workload::RespPipeline.prefix());
        let is_below = members(&group.into()).map(|key| key < SPLIT_KEY);
        assert_eq!(is_below, [true, true, false, false]);
    }
}
