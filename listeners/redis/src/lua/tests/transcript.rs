//! Scripts get the replies that Redis gave.

use bytes::BytesMut;

use super::{Interpreter, on_full_stack, script};
use crate::reply::Protocol;

#[test]
fn scripts_get_the_same_replies_as_from_redis() {
    on_full_stack(|| {
        let transcript = include_str!("redis.txt");
        let lines = || {
            transcript
                .lines()
                .filter(|line| line.starts_with(['>', '<']))
        };
        let mut interpreter = Interpreter::new();
        let mut differences = Vec::new();
        for (source, expected) in lines().step_by(2).zip(lines().skip(1).step_by(2)) {
            let source = source.strip_prefix("> ").unwrap().replace('¶', "\n");
            let mut encoded = BytesMut::new();
            let reply = interpreter.eval(&source).unwrap();
            reply.encode(Protocol::Resp2, &mut encoded);
            let actual = format!("< {}", encoded.escape_ascii())
                .replace(&script(&source).sha, "SHA")
                .replace("\\r\\n", "¶")
                .replace("\\'", "'")
                .replace("\\\"", "\"");
            if actual != expected {
                differences.push(format!("> {source}\nRedis {expected}\nours  {actual}"));
            }
        }
        assert!(lines().count() > 300);
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    });
}
