//! The parts that let one command run the example: a local cluster, an upstream, and commands to
//! try. A real gateway needs none of them.

use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Stdio;

use axum::Router;
use axum::http::{HeaderMap, Method, Uri};
use reqwest::Url;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::config::sha256;
use crate::control::{KEYS, LIMITS};
use crate::data::{STATUS_PATH, TENANT_HEADER};

const API_KEY: &str = "demo-key";

/// A cluster, and the `catena` program to use with it.
pub(crate) struct Cluster {
    pub(crate) endpoints: Vec<String>,
    program: String,
}

impl Cluster {
    pub(crate) fn at(endpoints: Vec<String>) -> Self {
        let program = "catena".to_owned();
        Self { endpoints, program }
    }
}

/// Starts an upstream that greets the tenant, and returns its URL.
pub(crate) async fn start_upstream() -> Result<Url, String> {
    let greet = async |method: Method, uri: Uri, headers: HeaderMap| {
        let tenant = headers
            .get(TENANT_HEADER)
            .and_then(|value| value.to_str().ok());
        format!("hello {}: {method} {uri}\n", tenant.unwrap_or("stranger"))
    };
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let addr = crate::serve(any_port, Router::new().fallback(greet)).await?;
    Url::parse(&format!("http://{addr}")).map_err(|why| why.to_string())
}

/// Starts `catena dev` in `dir`, and waits until it serves. It exits with the calling thread.
///
/// Uses the `catena` in `PATH`. Without one, a gateway under `cargo run` builds it.
pub(crate) async fn start_cluster(dir: &Path) -> Result<Cluster, String> {
    let dev = |command: &mut Command| {
        command.args(["dev", "--output", "json", "--dir"]).arg(dir);
        command.args(["--parent-pid", &std::process::id().to_string()]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()
    };
    let child = match (dev(&mut Command::new("catena")), std::env::var_os("CARGO")) {
        (Err(why), Some(cargo)) if why.kind() == io::ErrorKind::NotFound => {
            tracing::info!(
                "catena is not in PATH; building it, which takes minutes the first time"
            );
            let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../../Cargo.toml");
            let run = ["run", "--release", "--manifest-path", manifest, "--"];
            dev(Command::new(cargo).args(run))
        }
        (child, _) => child,
    };
    let mut child = child.map_err(|why| {
        format!("cannot run `catena dev`: {why}; install catena, or pass --endpoints")
    })?;

    // `dev` prints one line of JSON when the cluster serves, and its errors on our stderr.
    let mut line = String::new();
    if let Some(stdout) = child.stdout.take() {
        let _ = BufReader::new(stdout).read_line(&mut line).await;
    }
    let ready: Value = serde_json::from_str(&line).unwrap_or_default();
    let endpoints = serde_json::from_value(ready["endpoints"].clone());
    let (Ok(endpoints), Some(program)) = (endpoints, ready["nodes"][0]["cmd"][0].as_str()) else {
        return Err("`catena dev` failed: fix the error above, or pass --endpoints".to_owned());
    };
    let (pid, program) = (child.id().unwrap_or_default(), quoted(program));
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    print(&format!(
        "\nStarted a local cluster. To cause an outage, and to end it:\n\n  kill {pid}\n  \
         {program} dev --dir {}\n",
        quoted(&dir.to_string_lossy())
    ));
    Ok(Cluster { endpoints, program })
}

/// Prints the commands that add a tenant, call the gateway and revoke the tenant's key.
pub(crate) fn print_commands(cluster: &Cluster, gateway: SocketAddr) {
    let (catena, endpoints) = (&cluster.program, quoted(&cluster.endpoints.join(",")));
    let key = format!("{KEYS}{}", sha256(API_KEY.as_bytes()));
    print(&format!(
        r#"
Try these in another terminal:

  export CATENA_ENDPOINTS={endpoints}
  {catena} put {LIMITS}alice '{{"requests":3,"per_seconds":60}}'
  {catena} put {key} alice
  curl -i -H 'X-Api-Key: {API_KEY}' http://{gateway}/hello    # the fourth call gets 429
  curl http://{gateway}{STATUS_PATH}
  {catena} del {key}    # revokes the key

"#
    ));
}

/// Quotes a word for the shell, if it needs that.
fn quoted(word: &str) -> String {
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "/._-:,".contains(character);
    if word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

fn print(text: &str) {
    // A closed terminal must not stop the gateway.
    let _ = io::stderr().write_all(text.as_bytes());
}
