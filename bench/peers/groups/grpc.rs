//! The group `grpc`: unary calls, as a client in any language makes them, beside etcd.
//!
//! All calls have the same key, because `h2load` repeats one body. etcd's calls go to its leader.

use std::path::Path;

use bytes::Bytes;
use catena_bench::process_stats::CpuSample;
use catena_bench::random_value;
use catena_client::{Client, Options};
use catena_proto::wire;
use prost::Message;

use super::Run;
use crate::load::{Sample, VALUE_BYTES, us_per_operation};
use crate::report::loads;
use crate::systems::System;
use crate::systems::etcd::{self, Etcd};
use crate::systems::servers::Servers;
use crate::{BoxError, h2load};

const KEY: Bytes = Bytes::from_static(b"bench/0000000000");
/// The number of calls that warm a server up, and whose rate sizes the first round.
const WARM_UP_CALLS: u64 = 16 * h2load::IN_FLIGHT;

/// One kind of call to one server.
struct Call<'a> {
    name: &'static str,
    servers: &'a Servers,
    url: String,
    message: Vec<u8>,
    is_put: bool,
}

pub(super) async fn measure(run: &mut Run<'_>) -> Result<(), BoxError> {
    let Some(binary) = run.args.h2load.as_deref() else {
        return Ok(());
    };
    let all = run.start(&[System::Catena, System::Etcd]).await?;
    let mut calls = Vec::new();
    for servers in &all {
        calls.extend(match servers.system {
            System::Catena => catena_calls(servers).await?,
            _ => etcd_calls(servers).await?,
        });
    }
    // The calls of a ratio run close together.
    calls.sort_by_key(|call| !call.is_put);
    let mut rates = Vec::new();
    for call in &calls {
        rates.push(call.measure(binary, WARM_UP_CALLS).await?.per_second);
    }
    for round in 1..=run.args.runs {
        for (call, rate) in calls.iter().zip(&mut rates) {
            // A fixed number of calls can be verified exactly, and a fixed time cannot.
            let count = (*rate * run.args.seconds.as_secs_f64()) as u64;
            let sample = call.measure(binary, count.max(h2load::IN_FLIGHT)).await?;
            *rate = sample.per_second;
            run.record(round, call.name, call.servers.system, sample);
        }
    }
    Ok(())
}

async fn connect(servers: &Servers) -> Result<Client, BoxError> {
    // Opening a session would advance the log.
    Ok(Client::connect(servers.endpoints.clone(), Options::single_command()).await?)
}

async fn catena_calls(servers: &Servers) -> Result<Vec<Call<'_>>, BoxError> {
    let client = connect(servers).await?;
    client.learn_all_routes().await?;
    let (chains, nodes) = (client.chains(), client.nodes());
    let members = &chains.first().ok_or("Catena has no chain")?.members;
    let address = |position: usize| {
        let id = members.get(position).map(|member| member.node);
        let node = nodes.iter().find(|node| Some(node.node) == id);
        node.map(|node| &node.addr)
            .ok_or("Catena's chain lacks a member")
    };
    let (head, tail) = (address(0)?, address(2)?);
    let put = wire::PutRequest {
        key: KEY,
        value: random_value(VALUE_BYTES, 1),
        ..Default::default()
    };
    let get = wire::GetRequest {
        key: KEY,
        ..Default::default()
    };
    let call = |name, address, method, message| Call {
        name,
        servers,
        url: format!("http://{address}/catena.v1.Kv/{method}"),
        message,
        is_put: method == "Put",
    };
    Ok(vec![
        call(loads::GRPC_PUT_FORWARDED, tail, "Put", put.encode_to_vec()),
        call(loads::GRPC_PUT, head, "Put", put.encode_to_vec()),
        call(loads::GRPC_GET, head, "Get", get.encode_to_vec()),
    ])
}

async fn etcd_calls(servers: &Servers) -> Result<Vec<Call<'_>>, BoxError> {
    let leader = &servers.endpoints[etcd::leader(&servers.endpoints).await?];
    let put = etcd::PutRequest {
        key: KEY,
        value: random_value(VALUE_BYTES, 1),
    };
    let get = etcd::RangeRequest {
        key: KEY,
        ..Default::default()
    };
    let call = |name, path, message| Call {
        name,
        servers,
        url: format!("{leader}{path}"),
        message,
        is_put: path == etcd::PUT,
    };
    Ok(vec![
        call(loads::GRPC_PUT, etcd::PUT, put.encode_to_vec()),
        call(loads::GRPC_GET, etcd::RANGE, get.encode_to_vec()),
    ])
}

impl Call<'_> {
    /// Makes `count` calls. A put counts only if it advanced the log, and a get only if it returned
    /// the value.
    async fn measure(&self, binary: &Path, count: u64) -> Result<Sample, BoxError> {
        let send = |count| h2load::run(binary, &self.url, &self.message, count);
        let position = self.log_position().await?;
        let cpu = CpuSample::now(&self.servers.pids);
        let report = send(count).await?;
        let cpu = CpuSample::now(&self.servers.pids).since(&cpu);
        let verified = if self.is_put {
            self.log_position().await?.saturating_sub(position + 1)
        } else {
            // Without writes, all responses have the same size.
            let response_bytes = send(1).await?.data_bytes;
            if response_bytes < VALUE_BYTES as u64 {
                return Err(format!("{} does not return the value", self.url).into());
            }
            report.data_bytes / response_bytes
        };
        let succeeded = verified.min(count);
        Ok(Sample {
            per_second: report.per_second * succeeded as f64 / count as f64,
            p50_us: report.p50_us,
            p99_us: report.p99_us,
            server_cpu_us: us_per_operation(cpu.servers, succeeded),
            client_cpu_us: None,
            errors: count - succeeded,
        })
    }

    /// Writes the key, and returns its version or etcd's revision. Each write adds one to them.
    async fn log_position(&self) -> Result<u64, BoxError> {
        let value = random_value(VALUE_BYTES, 1);
        match self.servers.system {
            System::Catena => Ok(connect(self.servers)
                .await?
                .put(KEY, value)
                .await?
                .version
                .get()),
            _ => Etcd::new(&self.servers.endpoints)?.put(KEY, value).await,
        }
    }
}
