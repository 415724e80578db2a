//! `catena cert revoke` and `unrevoke`: change the revoked keys in the access table.

use std::path::PathBuf;

use catena_proto::access::{AccessChange, Digest};

use crate::cert_dir::{cluster_of, read_certificates};
use crate::cli::exit::Failure;
use crate::cli::output::Output;
use crate::cli::{Global, arguments};
use crate::commands::admin::access::change::{Request, WaitFlags};
use crate::commands::admin::cluster;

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

/// Revokes a key, or accepts it again.
pub(super) async fn run(
    args: Args,
    revokes: bool,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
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
    if let Some(named) = info.and_then(cluster_of).filter(|_| revokes) {
        let actual = cluster::poll(global).await?.cluster;
        if named != actual {
            let why = format!("the certificate belongs to cluster {named}, not to {actual}");
            return Err(Failure::usage(what, why, "check the file and --endpoints"));
        }
    }
    let request = Request {
        what: what.to_owned(),
        change: match revokes {
            true => AccessChange::RevokeKey(key),
            false => AccessChange::UnrevokeKey(key),
        },
        wait: args.wait,
    };
    request.run(global, output).await
}

/// Returns true if `key` belongs to a CA in this client's CA file.
fn is_trusted_ca(key: Digest, global: &Global) -> bool {
    let cas = global.ca_file().and_then(|it| read_certificates(&it).ok());
    cas.iter().flatten().any(|ca| ca.is_ca && ca.key == key)
}
