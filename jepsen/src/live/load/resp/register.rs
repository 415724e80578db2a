//! The `resp-register` workload: reads, writes, deletes and three forms of compare-and-set.

use std::sync::Arc;

use bytes::Bytes;

use super::client::RespClient;
use super::connection::Reply;
use super::request::{Request, command, eval, executed, multi, name_of, written};
use crate::check::operation::{Expect, Op, Outcome, Response};
use crate::live::load::keys::Keys;
use crate::live::load::worker::Worker;

/// Sets a key if it has the value `ARGV[1]`, in which the empty string stands for absence.
const COMPARE_AND_SET: &str = "\
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return false end
return redis.call('SET', KEYS[1], ARGV[2])";

/// Runs random requests until the segment ends.
pub(in crate::live::load) async fn run(mut worker: Worker, keys: Arc<Keys>) {
    let mut client = RespClient::new(&mut worker);
    while client.should_continue().await {
        let key = keys.draw(&mut client.worker.rng);
        let (get, value) = (Request::get(key.clone()), client.worker.fresh_value());
        let request = match client.worker.rng.below(20) {
            0..6 => get,
            6..10 => Request::set(key, value),
            10..12 => delete(key),
            12..14 => set_if_absent(key, value),
            14..17 => match client
                .watch(&[name_of(&key)], Request::get(key.clone()))
                .await
            {
                Some(seen) => set_watched(key, seen, value),
                None => continue,
            },
            _ => match client.invoke(get).await {
                Outcome::Ok(Response::Read { value: seen, .. }) => set_by_script(key, seen, value),
                _ => continue,
            },
        };
        client.invoke(request).await;
    }
}

fn delete(key: Bytes) -> Request {
    Request {
        name: "DEL",
        commands: vec![command("DEL", [name_of(&key)])],
        key,
        op: Op::Delete,
        decode: |reply| match reply {
            Reply::Integer(count @ 0..=1) => Some(Outcome::Ok(Response::Deleted {
                existed: Some(*count == 1),
                version: None,
            })),
            _ => None,
        },
    }
}

fn set_if_absent(key: Bytes, value: Bytes) -> Request {
    Request {
        name: "SET NX",
        commands: vec![command("SET", [name_of(&key), value.clone(), "NX".into()])],
        key,
        op: swap(None, value),
        decode: swapped,
    }
}

fn set_watched(key: Bytes, seen: Option<Bytes>, value: Bytes) -> Request {
    Request {
        name: "WATCH SET",
        commands: multi([command("SET", [name_of(&key), value.clone()])]),
        key,
        op: swap(seen, value),
        decode: executed,
    }
}

fn set_by_script(key: Bytes, seen: Option<Bytes>, value: Bytes) -> Request {
    let arguments = [seen.clone().unwrap_or_default(), value.clone()];
    Request {
        name: "EVAL SET",
        commands: vec![eval(COMPARE_AND_SET, &[name_of(&key)], &arguments)],
        key,
        op: swap(seen, value),
        decode: swapped,
    }
}

/// Returns the compare-and-swap from `seen` to `value`.
pub(super) fn swap(seen: Option<Bytes>, value: Bytes) -> Op {
    let expect = seen.map_or(Expect::Absent, Expect::Value);
    Op::Cas { expect, value }
}

fn swapped(reply: &Reply) -> Option<Outcome> {
    match reply {
        Reply::Null => Some(Outcome::Ok(Response::Mismatch { version: None })),
        reply => written(reply),
    }
}
