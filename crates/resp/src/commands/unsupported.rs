//! The errors for the commands of Redis that Catena does not have.

use super::word;
use crate::reply::Reply;

const STRINGS_ONLY: &str = "store a string, such as JSON, or one key per element";

/// Each feature, its replacement, and its commands.
const FEATURES: &[(&str, &str, &str)] = &[
    (
        "hashes",
        STRINGS_ONLY,
        "hdel hexists hexpire hget hgetall hgetdel hgetex hincrby hincrbyfloat hkeys hlen hmget \
         hmset hpersist hpexpire hpttl hrandfield hscan hset hsetex hsetnx hstrlen httl hvals",
    ),
    (
        "lists",
        STRINGS_ONLY,
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush \
         lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx sort sort_ro",
    ),
    (
        "sets",
        STRINGS_ONLY,
        "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember \
         smove spop srandmember srem sscan sunion sunionstore",
    ),
    (
        "sorted sets",
        STRINGS_ONLY,
        "bzmpop bzpopmax bzpopmin geoadd geodist geohash geopos georadius georadius_ro \
         georadiusbymember georadiusbymember_ro geosearch geosearchstore zadd zcard zcount zdiff \
         zdiffstore zincrby zinter zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin \
         zrandmember zrange zrangebylex zrangebyscore zrangestore zrank zrem zremrangebylex \
         zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan \
         zscore zunion zunionstore",
    ),
    (
        "streams",
        "write one key per entry, and follow them with `catena watch`",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xsetid xtrim",
    ),
    (
        "pub/sub",
        "follow keys with `catena watch`, or the watches of the gRPC API",
        "monitor publish pubsub spublish ssubscribe sunsubscribe",
    ),
    (
        "bitmaps, HyperLogLog or LCS",
        "read the value with GET, or change it in a script",
        "bitcount bitfield bitfield_ro bitop bitpos getbit lcs pfadd pfcount pfmerge setbit",
    ),
    ("functions", "use EVAL", "fcall fcall_ro"),
    (
        "Redis Cluster",
        "configure the client for a standalone server, or with every node as a sentinel",
        "asking cluster readonly readwrite",
    ),
    (
        "this way to move or pick keys",
        "use COPY, DEL and SCAN, or `catena export`",
        "dump migrate move randomkey restore swapdb",
    ),
    (
        "Redis's administration",
        "use the `catena` command",
        "acl bgrewriteaof bgsave debug failover lastsave module object psync replconf \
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
