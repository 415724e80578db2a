//! `catena health`: calls the HTTP probe of one process, so that an image needs no HTTP client.

use std::io;

use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::cli::{Global, arguments};

/// The maximum size of a probe's response, which is one line of text.
const RESPONSE_BYTES_MAX: u64 = 16 << 10;

/// Arguments of `catena health`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Calls /readyz, which needs neither TLS nor credentials. Exits with status 0 if the process is
ready, and otherwise with 1. `catena status` shows the whole cluster.

Examples:
  catena health                     # the node on this machine
  catena health 127.0.0.1:7502      # the master
  catena health --live db1:7402")]
pub(crate) struct Args {
    /// HOST:PORT of the process's HTTP port
    #[arg(env = "CATENA_HTTP", default_value = "127.0.0.1:7402", value_parser = arguments::address)]
    addr: String,
    /// Call /livez, which fails only if a restart would help
    #[arg(long)]
    live: bool,
}

/// The JSON output of `catena health`.
#[derive(Debug, Serialize)]
struct HealthLine<'a> {
    addr: &'a str,
    state: &'static str,
}

/// Runs `catena health`.
pub(crate) async fn run(args: &Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let (path, state) = if args.live {
        ("/livez", "live")
    } else {
        ("/readyz", "ready")
    };
    let addr = args.addr.as_str();
    // Docker defines only the statuses 0 and 1 for a health check.
    let failed = |why: &str, help: &str| {
        let what = format!("{addr} is not {state}");
        Failure::new(Exit::Failed, "unhealthy", what, why, help)
    };
    let port_help = "pass the HTTP port of a running process: 7402 for a node, 7502 for a master";
    let response = match tokio::time::timeout(global.timeout, get(addr, path)).await {
        Ok(Ok(response)) => response,
        Ok(Err(why)) => return Err(failed(&why.to_string(), port_help)),
        Err(_) => {
            let why = format!("no response within {:?}", global.timeout);
            return Err(failed(&why, "read the process's log"));
        }
    };
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    match head.split(' ').nth(1) {
        Some("200") if output.is_json() => output.json(&HealthLine { addr, state }),
        Some("200") => output.line(state.as_bytes()),
        Some("503") => Err(failed(body.trim(), "`catena status` shows the cluster")),
        _ => Err(failed("the response is not that of a probe", port_help)),
    }
}

async fn get(addr: &str, path: &str) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(addr).await?;
    // With HTTP/1.0, the body is never chunked, and ends with the connection.
    let request = format!("GET {path} HTTP/1.0\r\nHost: {addr}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    let mut stream = stream.take(RESPONSE_BYTES_MAX);
    stream.read_to_end(&mut response).await?;
    Ok(response)
}
