//! Repeats the Redis commands that `generate/redis_clients.py` has recorded, and checks the replies.
//!
//! Each character of a recorded string stands for one byte.

use serde_json::{Value, json};

use crate::compat::fixture;
use crate::harness::wire::{Connection, Value as Reply};

/// The recorded replies have the checksum of a longer string.
const SHOWN_BYTES_MAX: usize = 80;
/// Commands whose replies have no defined order, and are recorded in that of their bytes.
const UNORDERED: [&str; 3] = ["HKEYS", "KEYS", "SMEMBERS"];
const HOUR_S: i64 = 3600;

fn shown(reply: Reply) -> Value {
    match reply {
        Reply::Simple(text) => json!(text),
        Reply::Integer(number) => json!(number),
        Reply::Bulk(bytes) if bytes.len() > SHOWN_BYTES_MAX => {
            json!({"crc32": crc32fast::hash(&bytes)})
        }
        Reply::Bulk(bytes) => json!(String::from_iter(bytes.into_iter().map(char::from))),
        Reply::NullBulk | Reply::NullArray => Value::Null,
        Reply::Array(items) => items.into_iter().map(shown).collect(),
        other => json!({"unexpected": format!("{other:?}")}),
    }
}

fn comparable(command: &str, reply: Reply) -> Reply {
    match reply {
        Reply::Array(mut items) if UNORDERED.contains(&command) => {
            items.sort();
            Reply::Array(items)
        }
        // TTLs are whole days, and keep running.
        Reply::Integer(ttl @ 1..) if command == "TTL" => {
            Reply::Integer((ttl + HOUR_S / 2) / HOUR_S * HOUR_S)
        }
        other => other,
    }
}

fn bytes(word: &str) -> Vec<u8> {
    let byte = |character| u8::try_from(character).expect("a character for one byte");
    word.chars().map(byte).collect()
}

/// Asserts that each command in the fixture `name` gets its recorded reply.
#[track_caller]
pub(crate) fn assert_replies(redis: &mut Connection, name: &str) {
    let transcript = fixture::lines(name);
    assert!(!transcript.is_empty(), "{name}");
    for line in transcript {
        let words: Vec<String> = serde_json::from_value(line["command"].clone()).expect("words");
        let reply = redis.call(&Vec::from_iter(words.iter().map(|word| bytes(word))));
        let found = shown(comparable(&words[0], reply));
        assert_eq!(found, line["reply"], "{name}: {:.80}", words.join(" "));
    }
}
