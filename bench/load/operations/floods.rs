//! Expensive operations, with which `bench/run floods` overloads a cluster.

use std::sync::Arc;

use bytes::Bytes;
use catena_client::{Client, ScanRange, Watch, WatchRange};
use catena_proto::rng::Rng;
use serde_json::Value;
use tokio::sync::Mutex;

use super::{Operation, clients, measure};
use crate::Result;
use crate::args::Args;
use crate::stores::resp::Resp;
use crate::stores::sdk::Sdk;

const PREFIX: &str = "bench/";
const SCRIPT: &str = "local sum = 0 for n = 1, 2000000 do sum = sum + n % 7 end return sum";

#[derive(Clone)]
struct FullScan(Client);

impl Operation for FullScan {
    async fn run(&mut self, _: Bytes, _: &mut Rng) -> Result<()> {
        let mut scan = self.0.scan(ScanRange::prefix(PREFIX));
        while scan.next_page().await?.is_some() {}
        Ok(())
    }
}

pub(crate) async fn full_scans(args: &Args, pool: &[Sdk]) -> Result<Value> {
    measure(args, clients(args, pool).map(|sdk| FullScan(sdk.0))).await
}

/// A client that starts a new watch after each failure.
#[derive(Clone)]
struct Watcher(Client, Arc<Mutex<Option<Watch>>>);

impl Operation for Watcher {
    async fn run(&mut self, _: Bytes, _: &mut Rng) -> Result<()> {
        let mut kept = self.1.lock().await;
        let mut watch = match kept.take() {
            Some(watch) => watch,
            None => self.0.watch(WatchRange::prefix(PREFIX)).await?,
        };
        watch.next().await?;
        *kept = Some(watch);
        Ok(())
    }
}

pub(crate) async fn follow(args: &Args, pool: &[Sdk]) -> Result<Value> {
    let watchers = clients(args, pool).map(|sdk| Watcher(sdk.0, Arc::default()));
    measure(args, watchers).await
}

#[derive(Clone)]
struct Script(Resp);

impl Operation for Script {
    async fn run(&mut self, _: Bytes, _: &mut Rng) -> Result<()> {
        let mut eval = redis::cmd("EVAL");
        eval.arg(SCRIPT).arg(0);
        Ok(eval.exec_async(&mut self.0.connection).await?)
    }
}

pub(crate) async fn scripts(args: &Args, pool: &[Resp]) -> Result<Value> {
    measure(args, clients(args, pool).map(Script)).await
}
