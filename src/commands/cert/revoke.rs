//! `catena cert revoke` and `unrevoke`: change the revoked keys in the access table.

use std::path::PathBuf;

use catena_client::admin::ClusterView;
use catena_proto::access::{AccessChange, Digest};
use futures::StreamExt;

use crate::cert_dir::{cluster_of, first_certificate, read_certificates};
use crate::cli::cluster::{self, REQUESTS_IN_FLIGHT_MAX};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::cli::{Global, arguments};
use crate::commands::admin::access::change::{Request, WaitFlags};

/// Arguments of `catena cert revoke` and `unrevoke`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// PEM file with the certificate
    #[arg(required_unless_present = "key", value_parser = arguments::path())]
    file: Option<PathBuf>,
    /// Digest of the certificate's key, in place of the file
    #[arg(long, value_name = "DIGEST", conflicts_with = "file")]
    key: Option<Digest>,
    #[command(flatten)]
    wait: WaitFlags,
}

/// The change to make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Revoke { force: bool },
    Unrevoke,
}

/// Revokes a key, or accepts it again.
pub(super) async fn run(
    args: Args,
    action: Action,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let revokes = action != Action::Unrevoke;
    let what = if revokes {
        "cert revoke"
    } else {
        "cert unrevoke"
    };
    // Any further certificates in the file are those of intermediate CAs.
    let infos = args.file.as_deref().map(read_certificates).transpose()?;
    let info = infos.as_ref().and_then(|infos| infos.first());
    let key = args.key.or(info.map(|info| info.key));
    let key = key.ok_or_else(|| Failure::usage(what, "no certificate", "pass a file or --key"))?;
    // Processes check only the holder's key, so either mistake would pass for a revocation.
    if revokes && (info.is_some_and(|info| info.is_ca) || is_trusted_ca(key, global)) {
        return Err(Failure::usage(
            what,
            "this is a CA, and revoking it would not affect the certificates that it issued",
            "run `catena cert ca --rotate`, renew the certificates, and remove the CA from every \
             process's bundle with `catena cert ca --retire`",
        ));
    }
    if let Action::Revoke { force } = action {
        let view = cluster::poll(global).await?;
        let actual = view.cluster;
        if let Some(named) = info.and_then(cluster_of).filter(|named| *named != actual) {
            let why = format!("the certificate belongs to cluster {named}, not to {actual}");
            return Err(Failure::usage(what, why, "check the file and --endpoints"));
        }
        if !force && let Some(holder) = current_holder(key, &view, global).await? {
            return Err(Failure::new(
                Exit::Failed,
                "in_use",
                what,
                format!("{holder} uses this key now, and would lose its access"),
                "after a renewal, restart the process and then revoke its previous certificate, \
                 NAME-old-N.pem; to revoke this key anyway, pass --force",
            ));
        }
    }
    let request = Request {
        what: what.to_owned(),
        change: if revokes {
            AccessChange::RevokeKey(key)
        } else {
            AccessChange::UnrevokeKey(key)
        },
        wait: args.wait,
    };
    request.run(global, output).await
}

/// Names this command or a process that responds, if `key` is that of its certificate or may still
/// be in use on its established connections.
async fn current_holder(
    key: Digest,
    view: &ClusterView,
    global: &Global,
) -> Result<Option<String>, Failure> {
    // A pipe cannot be read a second time.
    let own = global.cert_file().filter(|file| file.is_file());
    if own
        .and_then(|file| first_certificate(&file))
        .is_some_and(|own| own.key == key)
    {
        return Ok(Some("this command".to_owned()));
    }
    let connector = global.connector()?;
    let masters = view
        .masters
        .iter()
        .filter(|(_, master)| master.status.is_ok());
    let masters = masters.map(|(id, master)| (format!("master {id}"), master.addr.clone()));
    let nodes = view.nodes.iter().filter(|(_, node)| node.status.is_ok());
    let nodes = nodes.map(|(id, node)| (format!("node {id}"), node.info.addr.clone()));
    let ask = async |(process, addr): (String, String)| {
        let status = connector.security_status_at(&addr, global.timeout).await;
        let status = status.ok()?;
        let loaded = status
            .certificates
            .iter()
            .filter(|certificate| certificate.source == "tls_cert");
        let mut keys = loaded
            .map(|certificate| &certificate.key)
            .chain(&status.replaced_keys);
        let uses = keys.any(|used| used[..] == key.to_bytes()[..]);
        uses.then_some(process)
    };
    let requests = futures::stream::iter(masters.chain(nodes)).map(ask);
    let holders: Vec<_> = requests.buffered(REQUESTS_IN_FLIGHT_MAX).collect().await;
    Ok(holders.into_iter().flatten().next())
}

/// Returns true if `key` belongs to a CA in this client's CA file.
fn is_trusted_ca(key: Digest, global: &Global) -> bool {
    let cas = global
        .ca_file()
        .and_then(|path| read_certificates(&path).ok());
    cas.iter().flatten().any(|ca| ca.is_ca && ca.key == key)
}
