//! Writes through etcd's API: conditional updates without conflicts, and puts of one key.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use catena_etcd::wire::{RangeRequest, TxnRequest};
use catena_proto::rng::Rng;
use serde_json::Value;

use super::{Operation, clients, measure};
use crate::Result;
use crate::args::Args;
use crate::stores::etcd::{Etcd, get_op, get_request, put_op, unchanged};

/// A client that is the only writer of its keys.
#[derive(Clone)]
struct Update {
    etcd: Etcd,
    /// Each key with its `mod_revision`.
    rows: Vec<(Bytes, i64)>,
}

impl Operation for Update {
    async fn run(&mut self, value: Bytes, rng: &mut Rng) -> Result<()> {
        let index = rng.index(self.rows.len());
        let (key, revision) = &mut self.rows[index];
        let request = TxnRequest {
            compare: vec![unchanged(key.clone(), *revision)],
            success: vec![put_op(key.clone(), value)],
            failure: vec![get_op(key.clone())],
        };
        let response = self.etcd.txn(request).await?;
        match response.header {
            Some(header) if response.succeeded => *revision = header.revision,
            _ => return Err("an update has failed its comparison: stop the other writers".into()),
        }
        Ok(())
    }
}

/// Divides the keys among the clients, and measures their updates.
pub(crate) async fn update(args: &Args, pool: &[Etcd]) -> Result<Value> {
    let (keys, shares) = (args.keys(), args.clients.get() as u64);
    let mut updates = Vec::new();
    for (mut etcd, share) in clients(args, pool).zip(0..) {
        let [first, end] = [share, share + 1].map(|share| keys.count() * share / shares);
        let request = RangeRequest {
            range_end: [&keys.key(end.saturating_sub(1))[..], b"\0"]
                .concat()
                .into(),
            keys_only: true,
            ..get_request(keys.key(first))
        };
        let found = etcd.range(request).await?;
        if found.is_empty() || found.len() as u64 != end - first {
            return Err("each client needs keys: run `fill` with at least --clients --keys".into());
        }
        let rows = Vec::from_iter(found.into_iter().map(|row| (row.key, row.mod_revision)));
        updates.push(Update { etcd, rows });
    }
    measure(args, updates).await
}

#[derive(Clone)]
struct HotPut {
    etcd: Etcd,
    key: Bytes,
    /// The puts of all clients of this client's endpoint.
    served: Arc<AtomicU64>,
}

impl Operation for HotPut {
    async fn run(&mut self, value: Bytes, _: &mut Rng) -> Result<()> {
        self.etcd.write(self.key.clone(), value).await?;
        self.served.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// Measures puts of one key, and the share of them that the slowest endpoint serves.
pub(crate) async fn hot_put(args: &Args, pool: &[Etcd]) -> Result<Value> {
    if !args.pinned {
        return Err("hot-put counts the puts of each endpoint: pass --pinned".into());
    }
    let endpoints = args.endpoints.len().min(pool.len());
    let served = Vec::from_iter((0..endpoints).map(|_| Arc::new(AtomicU64::new(0))));
    let key = args.keys().key(0);
    let instances = pool.iter().zip(served.iter().cycle());
    let instances = Vec::from_iter(instances.map(|(etcd, served)| HotPut {
        etcd: etcd.clone(),
        key: key.clone(),
        served: served.clone(),
    }));
    let mut result = measure(args, clients(args, &instances)).await?;
    let puts = served.iter().map(|puts| puts.load(Ordering::Relaxed));
    let (least, all) = (puts.clone().min().unwrap_or(0), puts.sum::<u64>());
    result["least_endpoint_percent"] = (100.0 * least as f64 / all as f64).into();
    Ok(result)
}
