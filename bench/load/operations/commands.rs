//! Redis commands from templates, and the way of a pushed element to a blocked pop.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_proto::rng::Rng;
use hdrhistogram::Histogram;
use serde_json::{Value, json};

use super::{Operation, clients, measure};
use crate::Result;
use crate::args::Args;
use crate::stores::resp::Resp;

const HANDOFF_KEY: &str = "bench/handoff";
/// Time for a pop to find its list empty and to block, before the push is sent.
const HANDOFF_PAUSE: Duration = Duration::from_millis(5);
const HANDOFF_TIMEOUT_S: u32 = 10;

/// A client that sends the commands of `--commands` in turn.
#[derive(Clone)]
struct Commands {
    server: Resp,
    templates: Arc<[String]>,
    keys: u64,
    sent: usize,
}

impl Operation for Commands {
    async fn run(&mut self, value: Bytes, rng: &mut Rng) -> Result<()> {
        let template = &self.templates[self.sent % self.templates.len()];
        self.sent += 1;
        let mut command = redis::Cmd::new();
        for word in template.split(' ') {
            match (word, word.strip_suffix("{key}")) {
                ("{value}", _) => command.arg(&value[..]),
                ("{number}", _) => command.arg(rng.next_u64() >> 32),
                (_, Some(prefix)) => command.arg(format!("{prefix}{}", rng.next_u64() % self.keys)),
                (_, None) => command.arg(word),
            };
        }
        let reply = self.server.call(command).await?;
        if reply == redis::Value::Nil || reply == redis::Value::Array(Vec::new()) {
            return Err(format!("`{template}` found nothing: write its keys first").into());
        }
        Ok(())
    }
}

pub(crate) async fn from_templates(args: &Args, pool: &[Resp]) -> Result<Value> {
    let templates: Arc<[String]> = args.commands.clone().into();
    let senders = clients(args, pool).map(|server| Commands {
        server,
        templates: templates.clone(),
        keys: args.keys.get(),
        sent: 0,
    });
    measure(args, senders).await
}

/// Measures the time from sending a push until a pop that waits at the last endpoint returns. The
/// rate leaves out the pauses.
pub(crate) async fn handoff(args: &Args, mut producer: Resp) -> Result<Value> {
    let mut worker = Resp::connect_to(args, args.endpoints[args.endpoints.len() - 1]).await?;
    let (mut push, mut pop) = (redis::cmd("LPUSH"), redis::cmd("BRPOP"));
    push.arg(HANDOFF_KEY).arg(&args.values().of(0)[..]);
    pop.arg(HANDOFF_KEY).arg(HANDOFF_TIMEOUT_S);
    let mut latencies_us = Histogram::<u64>::new(3)?;
    let counts_from = Instant::now() + Duration::from_millis(args.warm_up_ms);
    let end = counts_from + Duration::from_millis(args.duration_ms.get());
    while Instant::now() < end {
        let pushing = async {
            tokio::time::sleep(HANDOFF_PAUSE).await;
            let began = Instant::now();
            push.exec_async(&mut producer.connection).await?;
            Result::Ok(began)
        };
        let popping = async {
            let reply: redis::Value = pop.query_async(&mut worker.connection).await?;
            if reply == redis::Value::Nil {
                return Err("a blocked pop timed out after a push: stop the other clients".into());
            }
            Result::Ok(Instant::now())
        };
        let (began, arrived) = futures::future::try_join(pushing, popping).await?;
        if arrived >= counts_from {
            let latency = arrived.saturating_duration_since(began);
            latencies_us.record(latency.as_micros().try_into()?)?;
        }
    }
    Ok(json!({
        "ops_per_s": 1e6 / latencies_us.mean(),
        "p50_us": latencies_us.value_at_quantile(0.5),
        "p99_us": latencies_us.value_at_quantile(0.99),
        "server_cpu_us": null,
        "client_cpu_us": null,
    }))
}
