//! A client of Redis, Valkey and Kvrocks, and of Catena's listener for Redis clients.

use bytes::Bytes;
use redis::aio::MultiplexedConnection;

use crate::BoxError;

/// Timeout of Redis's `WAIT`, after which it returns even if the replicas lack the write.
const WAIT_MS: u32 = 2_000;
/// The sorted set of all keys, scored by a hash of the key, as in YCSB's binding for Redis.
const INDEX: &str = "_indices";

/// One connection.
#[derive(Clone)]
pub(crate) struct Resp {
    connection: MultiplexedConnection,
    /// The number of replicas that each write waits for with `WAIT`.
    replicas: u32,
}

impl Resp {
    pub(crate) async fn connect(url: &str, replicas: u32) -> Result<Self, BoxError> {
        let connection = redis::Client::open(url)?
            .get_multiplexed_async_connection()
            .await?;
        Ok(Self {
            connection,
            replicas,
        })
    }

    pub(crate) async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), BoxError> {
        let mut pipeline = redis::pipe();
        self.write(pipeline.cmd("SET").arg(key).arg(value).ignore())
            .await
    }

    /// Writes keys and values. With `indexed`, also adds the keys to the index for scans.
    pub(crate) async fn put_many(
        &mut self,
        rows: &[(Bytes, Bytes)],
        indexed: bool,
    ) -> Result<(), BoxError> {
        let mut pipeline = redis::pipe();
        pipeline.cmd("MSET").ignore();
        for (key, value) in rows {
            pipeline.arg(&key[..]).arg(&value[..]);
        }
        if indexed {
            pipeline.cmd("ZADD").arg(INDEX).ignore();
            for (key, _) in rows {
                pipeline.arg(crc32fast::hash(key)).arg(&key[..]);
            }
        }
        self.write(&mut pipeline).await
    }

    /// Returns true if the key exists.
    pub(crate) async fn get(&mut self, key: &[u8]) -> Result<bool, BoxError> {
        let mut get = redis::cmd("GET");
        let value: Option<Vec<u8>> = get.arg(key).query_async(&mut self.connection).await?;
        Ok(value.is_some())
    }

    /// Reads up to `rows` rows in the order of the index, and returns their number. YCSB's binding
    /// makes a round trip for each value; one `MGET` is faster.
    pub(crate) async fn scan(&mut self, from: &[u8], rows: u64) -> Result<usize, BoxError> {
        let mut range = redis::cmd("ZRANGEBYSCORE");
        range.arg(INDEX).arg(crc32fast::hash(from)).arg("+inf");
        range.arg("LIMIT").arg(0).arg(rows);
        let keys: Vec<Vec<u8>> = range.query_async(&mut self.connection).await?;
        if keys.is_empty() {
            return Ok(0);
        }
        let mut get = redis::cmd("MGET");
        let values: Vec<Option<Vec<u8>>> = get.arg(keys).query_async(&mut self.connection).await?;
        Ok(values.iter().flatten().count())
    }

    /// Sends writes whose replies are ignored unless they are errors, and waits for the replicas.
    async fn write(&mut self, pipeline: &mut redis::Pipeline) -> Result<(), BoxError> {
        if self.replicas == 0 {
            return Ok(pipeline.exec_async(&mut self.connection).await?);
        }
        pipeline.cmd("WAIT").arg(self.replicas).arg(WAIT_MS);
        let (replicas,): (u32,) = pipeline.query_async(&mut self.connection).await?;
        if replicas < self.replicas {
            return Err(format!("only {replicas} replicas acknowledged the write").into());
        }
        Ok(())
    }
}
