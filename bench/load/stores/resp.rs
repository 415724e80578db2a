//! Redis, Valkey and Kvrocks, and Catena's listener for Redis clients.

use std::net::SocketAddr;

use bytes::Bytes;
use catena_bench::Connection;
use redis::Value;
use redis::aio::MultiplexedConnection;

use super::{Store, expect_rows};
use crate::args::Args;
use crate::{Error, Result};

/// Timeout of Redis's `WAIT`, after which it returns even if the replicas lack the write.
const WAIT_MS: u32 = 2_000;
/// The sorted set of all keys, scored by a hash of the key, as in YCSB's binding for Redis.
const INDEX: &str = "_indices";

/// One connection.
#[derive(Clone)]
pub(crate) struct Resp {
    pub(crate) connection: MultiplexedConnection,
    /// The number of replicas that each write waits for with `WAIT`.
    replicas: u32,
    /// True if writes wait with `WAITAOF` instead.
    waits_for_sync: bool,
    /// True if new keys are added to [`INDEX`], so that they can be scanned.
    is_indexed: bool,
}

impl Resp {
    pub(crate) async fn connect_to(args: &Args, endpoint: SocketAddr) -> Result<Self> {
        let client = redis::Client::open(format!("redis://{endpoint}/"))?;
        // The crate's default timeouts would turn slow replies into failures.
        let config = (redis::AsyncConnectionConfig::new())
            .set_connection_timeout(None)
            .set_response_timeout(None);
        let connecting = client.get_multiplexed_async_connection_with_config(&config);
        Ok(Self {
            connection: connecting.await?,
            replicas: args.wait_replicas,
            waits_for_sync: args.wait_aof,
            is_indexed: args.workload.is_ycsb(),
        })
    }

    /// Sends one command, waits for the replicas, and returns the command's reply.
    pub(crate) async fn call(&mut self, command: redis::Cmd) -> Result<Value> {
        let mut replies = self.send(redis::pipe().add_command(command)).await?;
        Ok(replies.pop().unwrap_or(Value::Nil))
    }

    /// Sends writes whose replies are ignored unless they are errors, and waits for the replicas.
    async fn write(&mut self, pipeline: &mut redis::Pipeline) -> Result<()> {
        self.send(pipeline).await.map(drop)
    }

    async fn send(&mut self, pipeline: &mut redis::Pipeline) -> Result<Vec<Value>> {
        if self.replicas == 0 {
            return Ok(pipeline.query_async(&mut self.connection).await?);
        }
        if self.waits_for_sync {
            pipeline.cmd("WAITAOF").arg(1);
        } else {
            pipeline.cmd("WAIT");
        }
        pipeline.arg(self.replicas).arg(WAIT_MS);
        let mut replies: Vec<Value> = pipeline.query_async(&mut self.connection).await?;
        let replicas = match replies.pop() {
            Some(Value::Array(mut counts)) => counts.pop(),
            count => count,
        };
        match replicas {
            Some(Value::Int(count)) if count >= i64::from(self.replicas) => Ok(replies),
            _ => Err(format!("too few replicas acknowledged the write: {replicas:?}").into()),
        }
    }
}

impl Store for Resp {
    async fn connect(args: &Args, _: usize) -> Result<Self> {
        Self::connect_to(args, args.endpoints[0]).await
    }

    async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<()> {
        let mut pipeline = redis::pipe();
        pipeline.cmd("MSET").ignore();
        for (key, value) in &rows {
            pipeline.arg(&key[..]).arg(&value[..]);
        }
        if self.is_indexed {
            pipeline.cmd("ZADD").arg(INDEX).ignore();
            for (key, _) in &rows {
                pipeline.arg(crc32fast::hash(key)).arg(&key[..]);
            }
        }
        self.write(&mut pipeline).await
    }
}

impl Connection for Resp {
    type Error = Error;

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        let mut pipeline = redis::pipe();
        pipeline.cmd("SET").arg(&key[..]).arg(&value[..]).ignore();
        self.write(&mut pipeline).await
    }

    async fn insert(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        self.put_many(vec![(key, value)]).await
    }

    async fn get(&mut self, key: Bytes) -> Result<()> {
        let mut get = redis::cmd("GET");
        let value: Option<Vec<u8>> = get.arg(&key[..]).query_async(&mut self.connection).await?;
        expect_rows(value.iter().count())
    }

    /// Reads in the order of the index. YCSB's binding makes a round trip for each value; one
    /// `MGET` is faster.
    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<()> {
        let mut range = redis::cmd("ZRANGEBYSCORE");
        range.arg(INDEX).arg(crc32fast::hash(&from)).arg("+inf");
        range.arg("LIMIT").arg(0).arg(rows);
        let keys: Vec<Vec<u8>> = range.query_async(&mut self.connection).await?;
        expect_rows(keys.len())?;
        let mut get = redis::cmd("MGET");
        let values: Vec<Option<Vec<u8>>> = get.arg(keys).query_async(&mut self.connection).await?;
        expect_rows(values.iter().flatten().count())
    }
}
