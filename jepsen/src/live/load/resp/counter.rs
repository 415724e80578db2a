//! The `resp-counter` workload: increments of hot keys through all nodes, alone, in pipelines and
//! by a script. An increment that is lost or counted twice shows in every later value.

use std::sync::Arc;

use bytes::Bytes;

use super::client::RespClient;
use super::connection::{Command, Reply};
use super::pipeline::depth;
use super::request::{Request, command, counted, eval, name_of};
use crate::check::operation::Op;
use crate::live::load::keys::Keys;
use crate::live::load::worker::Worker;

/// Increments by a read and a write, which only the script's atomicity makes safe.
const INCREMENT: &str = "\
local sum = tonumber(redis.call('GET', KEYS[1]) or '0') + 1
redis.call('SET', KEYS[1], sum)
return sum";

/// Increments and reads until the segment ends.
pub(in crate::live::load) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    let mut client = RespClient::new(&mut worker);
    while client.should_continue().await {
        let rng = &mut client.worker.rng;
        let count = if rng.one_in(4) { depth(rng) } else { 1 };
        let request = |_| {
            let key = keys.draw(rng);
            let name = name_of(&key);
            match rng.below(10) {
                0..2 => Request::get(key),
                2 => increment("EVAL INCR", key, eval(INCREMENT, &[name], &[])),
                _ => increment("INCR", key, command("INCR", [name])),
            }
        };
        let requests: Vec<Request> = (0..count).map(request).collect();
        client.pipeline(&requests).await;
    }
}

fn increment(name: &'static str, key: Bytes, command: Command) -> Request {
    Request {
        name,
        key,
        op: Op::Incr { by: 1 },
        commands: vec![command],
        decode: |reply| match reply {
            Reply::Integer(sum) => Some(counted(*sum)),
            _ => None,
        },
    }
}
