//! The errors for the commands of Redis that Catena does not have.

use super::word;
use crate::reply::Reply;

/// Each feature, its replacement, and its commands.
const FEATURES: &[(&str, &str, &str)] = &[
    (
        "the hash commands of Redis 7.4 and later",
        "use HGET, HSET and HDEL, and set a TTL on the key",
        "hexpire hexpireat hexpiretime hgetdel hgetex hpersist hpexpire hpexpireat hpexpiretime \
         hpttl hsetex httl",
    ),
    (
        "geospatial indexes",
        "store geohashes as the scores of a sorted set",
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember \
         georadiusbymember_ro geosearch geosearchstore",
    ),
    (
        "HyperLogLog",
        "count with SADD and SCARD",
        "pfadd pfcount pfmerge",
    ),
    (
        "LCS",
        "read the values with MGET, and compare them in the client",
        "lcs",
    ),
    ("MONITOR", "follow keys with `catena watch`", "monitor"),
    ("functions", "use EVAL", "fcall fcall_ro"),
    (
        "Redis Cluster",
        "configure the client for a standalone server, or with every node as a sentinel",
        "asking cluster readonly readwrite",
    ),
    (
        "this way to move or pick keys",
        "use COPY, DEL and SCAN, or `catena export`",
        "dump migrate randomkey restore swapdb",
    ),
    (
        "Redis's administration",
        "use the `catena` command",
        "acl bgrewriteaof bgsave debug failover lastsave module psync replconf \
         replicaof save shutdown slaveof slowlog sync",
    ),
];

/// Returns the error for a command that Redis has and Catena does not. It starts as the error for
/// an unknown command does, which is how clients detect a missing feature.
pub(crate) fn unsupported(name: &[u8]) -> Option<Reply> {
    let name = word(name);
    let has = |commands: &str| commands.split(' ').any(|command| command == name);
    let (feature, advice, _) = FEATURES.iter().find(|(_, _, commands)| has(commands))?;
    Some(Reply::error(format!(
        "ERR unknown command '{name}': Catena does not support {feature}; {advice}"
    )))
}
