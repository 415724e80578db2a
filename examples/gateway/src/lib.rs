//! An example: an API gateway whose keys and rate limits live in Catena.
//!
//! The gateway has two planes. `control` follows Catena and publishes a `Snapshot`, and `data`
//! serves requests from the latest one. Neither calls the other, so no request waits for Catena.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: an application reads the clock, opens files and spawns tasks"
)]

mod config;
mod control;
mod data;
mod demo;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use catena_client::Client;
use clap::Parser;
use reqwest::Url;
use tokio::net::TcpListener;

use crate::control::{ControlPlane, StateFile};

/// An API gateway that follows its keys and rate limits in Catena
#[derive(Debug, Parser)]
#[command(
    name = "gateway",
    after_help = "\
Examples:
  gateway    # with a local cluster and a demo upstream
  gateway --endpoints db1:7401,db2:7401 --upstream http://127.0.0.1:3000 --dir /var/lib/gateway"
)]
struct Args {
    /// Address to serve HTTP on
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// Service to proxy to, as http://HOST:PORT [default: a built-in demo service]
    #[arg(long, value_name = "URL", value_parser = data::parse_upstream)]
    upstream: Option<Url>,
    /// Directory for the last known config, created if missing
    #[arg(long, value_name = "DIR", default_value = "gateway-data")]
    dir: PathBuf,
    /// Addresses of Catena's nodes [default: start `catena dev` in DIR/cluster]
    #[arg(
        long,
        env = "CATENA_ENDPOINTS",
        value_name = "LIST",
        value_delimiter = ','
    )]
    endpoints: Vec<String>,
    /// CA certificate of a cluster with TLS
    #[arg(long, env = "CATENA_CA_FILE", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// File with the token of a Catena user who may read the prefix gateway/
    #[arg(long, env = "CATENA_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
}

/// Runs the gateway with this command line. Returns only if it cannot start.
///
/// A signal ends the process at once, which is safe because the state file is replaced atomically.
#[tokio::main]
pub async fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = Args::parse_from(args);
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_target(false)
        .log_internal_errors(false)
        .init();
    let Err(why) = run_planes(args).await;
    tracing::error!("{why}");
    ExitCode::FAILURE
}

async fn run_planes(args: Args) -> Result<!, String> {
    let control = ControlPlane::new(StateFile::open(&args.dir)?);

    // The data plane starts first, from the saved config, whether or not Catena is reachable.
    let upstream = match &args.upstream {
        Some(url) => url.clone(),
        None => demo::start_upstream().await?,
    };
    let addr = serve(args.listen, data::router(control.subscribe(), upstream)?).await?;
    tracing::info!("listening on http://{addr}");

    let cluster = if args.endpoints.is_empty() {
        demo::start_cluster(&args.dir.join("cluster")).await?
    } else {
        demo::Cluster::at(args.endpoints)
    };
    if args.upstream.is_none() {
        demo::print_commands(&cluster, addr);
    }
    let mut catena = Client::builder(cluster.endpoints);
    if let Some(path) = args.ca_file {
        catena = catena.ca_file(path);
    }
    if let Some(path) = args.token_file {
        catena = catena.token_file(path);
    }
    // The control plane runs on the main thread, and the data plane on Tokio's workers.
    control.run(catena).await
}

/// Serves `router` in the background, and returns the address that it is bound to.
async fn serve(addr: SocketAddr, router: axum::Router) -> Result<SocketAddr, String> {
    let failed = |why| format!("cannot listen on {addr}: {why}; choose another with --listen");
    let listener = TcpListener::bind(addr).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    tokio::spawn(axum::serve(listener, router).into_future());
    Ok(bound)
}
