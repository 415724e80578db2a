//! `catena import-redis`: copies the keys of a running Redis into the rows that Redis clients
//! see. It writes through the SDK, so the cluster needs no listener for them yet.

mod collections;
mod connection;
mod copy;
mod pages;
mod report;
mod servers;
mod source;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use catena_input::{limits, pem, text};
use catena_resp::{Importer, database_prefix, has_command};
use redis::Value;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use self::connection::{Address, REPLIES_BYTES_MAX};
use self::copy::Run;
use self::servers::{Located, Servers};
use self::source::{Dialer, Info, Source, SourceError};
use super::data::rdb::RdbFile;
use super::data::room::{EvictionArgs, Room};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, format_keys, printable, warn};
use crate::cli::{Global, arguments};

const NAME: &str = "import-redis";

/// Arguments of `catena import-redis`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Strings, hashes, lists, sets, sorted sets and streams are copied with their TTLs, and streams with
their groups, consumers and pending entries. A key appears only once it is complete.

Status 0 means that every key has arrived, except those that are gone from Redis. The keys are
checked first, and each one that cannot be copied is printed with its reason: its type,
key_too_long (about 4 KiB), value_too_large (4 MiB), denied, database_above_15, or changing if a
collection changed each time that it was read. Such a key fails the command, as do TTLs on fields of
hashes and any doubt that it has seen every key, unless you pass --partial. It warns of functions,
users and commands that Redis's clients use and Catena lacks.

Any node of a Redis or Valkey cluster stands for all its masters, except with --single-server. The
command fails if a server is loading, evicts keys or restarts, if it is a replica whose link to its
master is down, or if slots are moving.

The copy is not a snapshot, so stop the writers first. Existing keys are overwritten, and other keys
are kept. Exit status 6 means that some keys may have been written: run the command again.

Examples:
  catena import-redis redis://old.example.com:6379 --dry-run
  catena import-redis redis://old.example.com/2 --match 'session:*' --to-db 0
  catena import-redis rediss://app@old.example.com:6380 --redis-password-file redis.password")]
pub(crate) struct Args {
    /// The server, as `redis://[USER@]HOST[:PORT][/DB]`, or `rediss://` for TLS; without DB, every
    /// database is copied
    // Parsed later, because clap's error would quote a password.
    url: String,
    /// Copy only the keys that match this pattern of SCAN
    #[arg(long = "match", value_name = "PATTERN", default_value = "*")]
    pattern: String,
    /// Database of Catena to write, 0 to 15; needs a DB in the URL [default: the same number]
    #[arg(long, value_name = "DB", value_parser = arguments::redis_database)]
    to_db: Option<u32>,
    /// Copy only the server in the URL, and not the other masters of its cluster
    #[arg(long)]
    single_server: bool,
    /// File with the password of Redis [default: the URL's password, or $REDISCLI_AUTH]
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    redis_password_file: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsArgs,
    /// Copy what can be copied, and succeed even if keys are or may be missing
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    eviction: EvictionArgs,
    /// Only check the keys, without reading values or writing; needs no cluster
    #[arg(long)]
    dry_run: bool,
}

/// Runs `catena import-redis`.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let address = parse_address(&args, output.is_json())?;
    let what = format!("{NAME} {address}");
    let tls = args.tls.config(address.is_tls).map_err(|why| {
        let help = "check --redis-ca-file, --redis-cert-file and --redis-key-file";
        Failure::usage(&what, why, help)
    })?;
    if !args.dry_run {
        global.endpoints()?;
    }
    let dialer = Dialer {
        tls,
        timeout: global.timeout,
    };
    let opened = Box::pin(Servers::open(&address, &dialer, args.single_server)).await;
    let mut servers = opened.map_err(|error| opening_failure(&address, error))?;

    let mut features = Features::default();
    for server in &mut servers.all {
        let added = features.add(&mut server.source).await;
        added.map_err(|why| source_failure(&server.source.address, why))?;
    }
    let mut run = Run {
        what: &what,
        args: &args,
        servers,
        room: Room::read(&what, global, args.eviction, args.dry_run).await?,
        warnings: features.warnings(),
    };
    if run.servers.is_part {
        let why = "this is one node of a cluster: run the command for each master";
        run.warnings.push(why.into());
    }
    for warning in &run.warnings {
        warn(warning, output.is_json());
    }
    if args.dry_run {
        return Box::pin(run.check(global, output)).await;
    }
    let client = global.connect(global.options()).await?;
    let copied = Box::pin(run.copy(&Importer::new(client.clone()), global, output)).await;
    client.close().await;
    copied
}

/// Returns the address, with the password from wherever it was given.
fn parse_address(args: &Args, is_json: bool) -> Result<Address, Failure> {
    let path = args.url.strip_prefix("file://").unwrap_or(&args.url);
    if RdbFile::is_at(Path::new(path)) {
        return Err(RdbFile::failure(NAME));
    }
    let mut address = Address::parse(&args.url).map_err(|why| {
        let help =
            "write it as redis://HOST:6379/0, and pass a password with --redis-password-file";
        Failure::usage(NAME, why, help)
    })?;
    if address.password.is_some() {
        let why = "other users of this machine can see the password in the URL, as with `ps`: pass \
                   it with --redis-password-file or REDISCLI_AUTH";
        warn(why, is_json);
    }
    match (address.database, args.to_db) {
        (None, Some(_)) => {
            let help = "name the database to copy, as in redis://HOST/0";
            return Err(Failure::usage(NAME, "--to-db takes one database", help));
        }
        (Some(database), None) if database_prefix(database).is_none() => {
            let why = format!("Catena has no database {database}");
            return Err(Failure::usage(NAME, why, "pass --to-db with 0 to 15"));
        }
        _ => {}
    }
    if let Some(path) = &args.redis_password_file {
        let password = text::read_file(path, limits::CONFIG).map_err(|why| {
            let why = format!("cannot read {}: {why}", path.display());
            Failure::usage(NAME, why, "check --redis-password-file")
        })?;
        address.password = Some(password.trim_end_matches(['\r', '\n']).into());
    }
    let variable = std::env::var_os("REDISCLI_AUTH").filter(|value| !value.is_empty());
    address.password = address.password.or(variable.map(OsStringExt::into_vec));
    if address.user.is_some() && address.password.is_none() {
        let help =
            "pass --redis-password-file; a URL with only a password is redis://:PASSWORD@HOST";
        return Err(Failure::usage(
            NAME,
            "the URL has a user, but no password",
            help,
        ));
    }
    Ok(address)
}

/// Returns the failure of the server in `url`, or of a master that it has named.
fn opening_failure(url: &Address, (address, why): Located) -> Failure {
    let is_unreachable = matches!(why, SourceError::Connection(_) | SourceError::OtherServer);
    let mut failure = source_failure(&address, why);
    if is_unreachable && address.to_string() != url.to_string() {
        failure.help = format!(
            "{url} names this address as a master of its cluster: {}; behind forwarded ports, copy \
             each master with --single-server",
            failure.help
        );
    }
    failure
}

fn source_failure(address: &Address, error: SourceError) -> Failure {
    let what = &format!("{NAME} {address}");
    let stale =
        |why: &str, help: &str| Failure::new(Exit::Unavailable, "source_stale", what, why, help);
    match error {
        SourceError::Disconnected => stale(
            "this replica's link to its master is down, so its keys may be outdated or missing",
            "copy from the master, or wait for master_link_status:up in INFO; if the master is \
             lost, send the replica REPLICAOF NO ONE",
        ),
        SourceError::Loading => stale(
            "Redis is still loading its keys",
            "wait for loading:0 in INFO",
        ),
        SourceError::Evicted(keys) => stale(
            &format!("Redis evicted {} during the copy", format_keys(keys)),
            "give it room with CONFIG SET maxmemory, or set maxmemory-policy to noeviction",
        ),
        SourceError::Resharded => stale(
            "slots of this cluster are moving to other masters, so keys may be missed",
            "wait until the resharding or failover has ended, and see `redis-cli --cluster check`",
        ),
        SourceError::OpenSlot(slot) => stale(
            &format!("slots such as {slot} are moving between masters, so keys may be missed"),
            "wait for the resharding, or end an interrupted one with `redis-cli --cluster fix`",
        ),
        SourceError::OtherServer => stale(
            "Redis has restarted, or this address leads to another server",
            "check that the address always leads to the same server",
        ),
        SourceError::ClusterReplica => {
            let why = "this replica of a cluster redirects reads to its master";
            let help = "use --single-server with a master that CLUSTER NODES lists";
            Failure::new(Exit::Failed, "source_refused", what, why, help)
        }
        SourceError::Sentinel => {
            let why = "this is a sentinel, which holds no keys";
            let help = "copy from the master that SENTINEL GET-MASTER-ADDR-BY-NAME names";
            Failure::new(Exit::Failed, "source_refused", what, why, help)
        }
        SourceError::Oversized => {
            let why = format!("a response exceeds {} MiB", REPLIES_BYTES_MAX >> 20);
            source_failure(address, std::io::Error::other(why).into())
        }
        SourceError::Refused(command, reply) => refusal(what, command, &reply),
        SourceError::Connection(why) => {
            let help = match why.kind() {
                ErrorKind::ConnectionRefused => {
                    "check the host and port, and that Redis is running"
                }
                ErrorKind::InvalidData if address.is_tls => {
                    "check --redis-ca-file and --redis-cert-file, and that the port uses TLS"
                }
                _ => "check the address and --timeout, and use rediss:// only for a port with TLS",
            };
            let why = format!("cannot read from Redis: {why}");
            Failure::new(Exit::Unavailable, "source_unavailable", what, why, help)
        }
    }
}

/// Returns the failure for an error that Redis has replied to `command`.
fn refusal(what: &str, command: &str, reply: &str) -> Failure {
    let (exit, help) = match (command, reply.split(' ').next()) {
        ("AUTH", _) | (_, Some("NOAUTH")) => (
            Exit::Denied,
            "check the user in the URL, and --redis-password-file or REDISCLI_AUTH",
        ),
        ("INFO", Some("NOPERM" | "ERR")) => (
            Exit::Failed,
            "name the database to copy, as in redis://HOST/0",
        ),
        (_, Some("NOPERM")) => (
            Exit::Denied,
            "allow the Redis user SELECT, SCAN, TYPE, STRLEN, GET, PTTL, CLUSTER SLOTS and \
             CLUSTER NODES",
        ),
        _ => (
            Exit::Failed,
            "check that the URL names a database of a master that is serving",
        ),
    };
    // The error for an unknown command quotes its arguments, which may be a password.
    let reply = reply.split(", with args").next().unwrap_or_default();
    let why = format!("Redis refused {command}: {}", printable(reply.as_bytes()));
    Failure::new(exit, "source_refused", what, why, help)
}

/// The certificates for the connection to Redis. Those of the cluster have global flags.
#[derive(Debug, clap::Args)]
struct TlsArgs {
    /// CA certificate of a rediss:// server [default: the system's CAs]
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    redis_ca_file: Option<PathBuf>,
    /// Client certificate for a rediss:// server that requires one
    #[arg(long, value_name = "FILE", value_parser = arguments::path(), requires = "redis_key_file")]
    redis_cert_file: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", value_parser = arguments::path(), requires = "redis_cert_file")]
    redis_key_file: Option<PathBuf>,
}

impl TlsArgs {
    /// Reads the files, and returns the settings if the connection uses TLS.
    fn config(&self, is_tls: bool) -> Result<Option<Arc<ClientConfig>>, String> {
        if !is_tls {
            if self.redis_ca_file.is_some() || self.redis_cert_file.is_some() {
                return Err("certificates for Redis need an address with rediss://".into());
            }
            return Ok(None);
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.redis_ca_file {
            Some(path) => certificates(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        #[expect(deprecated, reason = "`aws-lc` takes minutes to compile")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|why| why.to_string())?
            .with_root_certificates(roots);
        let (Some(cert), Some(key)) = (&self.redis_cert_file, &self.redis_key_file) else {
            return Ok(Some(Arc::new(builder.with_no_client_auth())));
        };
        // The PEM reader's own error can quote a line of the key.
        let secret = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes())
            .map_err(|_| format!("{} has no unencrypted PEM private key", key.display()))?;
        let config = builder.with_client_auth_cert(certificates(cert)?, secret);
        let config = config.map_err(|why| format!("cannot use {}: {why}", key.display()))?;
        Ok(Some(Arc::new(config)))
    }
}

fn read(path: &Path) -> Result<String, String> {
    let text = text::read_file(path, limits::CONFIG);
    let text = text.map_err(|why| format!("cannot read {}: {why}", path.display()))?;
    Ok(pem::normalize(&text))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(path)?.as_bytes()).collect();
    let all = all.ok().filter(|all| !all.is_empty());
    all.ok_or_else(|| format!("{} has no valid PEM certificate", path.display()))
}

/// The commands that an import sends itself, or that the other warnings cover.
const NOT_OF_APPLICATIONS: [&str; 4] = ["acl", "cluster", "function", "memory"];

/// The features that the servers use and that a copy of their keys does not bring: functions, users,
/// and the commands that their clients use and Catena lacks.
#[derive(Default)]
struct Features {
    has_functions: bool,
    users: BTreeSet<String>,
    commands: BTreeSet<String>,
}

/// Runs a command that the user may lack the right to, or the server may not know.
async fn ask(
    source: &mut Source,
    command: &'static str,
    args: &[&[u8]],
) -> Result<Option<Value>, SourceError> {
    match source.query(command, args).await {
        Err(SourceError::Refused(..)) => Ok(None),
        reply => reply.map(Some),
    }
}

/// Returns true if a reply to `COMMAND INFO` has the flag of operators' commands, such as `BGSAVE`.
fn is_administrative(reply: &Value) -> Option<bool> {
    let flags = reply.as_sequence()?.first()?.as_sequence()?.get(2)?;
    let admin = Value::SimpleString("admin".into());
    Some(flags.as_sequence()?.contains(&admin))
}

impl Features {
    /// Adds those of one server, as far as it shows them.
    async fn add(&mut self, source: &mut Source) -> Result<(), SourceError> {
        let users = ask(source, "ACL", &[b"USERS"]).await?;
        for user in users.iter().flat_map(Value::as_sequence).flatten() {
            self.users.insert(source::text("ACL", user.clone())?);
        }
        self.users.remove("default");
        let Some(reply) = ask(source, "INFO", &[b"all"]).await? else {
            return Ok(());
        };
        let info = Info(source::text("INFO", reply)?);
        self.has_functions |= info.has_functions();
        let is_missing = |name: &&str| !has_command(name) && !NOT_OF_APPLICATIONS.contains(name);
        for name in info.used_commands().filter(is_missing) {
            let details = ask(source, "COMMAND", &[b"INFO", name.as_bytes()]).await?;
            if details.as_ref().and_then(is_administrative) != Some(true) {
                self.commands.insert(name.to_uppercase());
            }
        }
        Ok(())
    }

    fn warnings(&self) -> Vec<String> {
        let list = |names: &BTreeSet<String>| {
            let names = Vec::from_iter(names.iter().map(|name| printable(name.as_bytes())));
            (!names.is_empty()).then(|| names.join(", "))
        };
        let commands = list(&self.commands)
            .map(|names| format!("Redis's clients have used commands that Catena lacks: {names}"));
        let functions = "Redis has functions, which Catena lacks: send them as scripts with EVAL";
        let users = list(&self.users).map(|names| {
            format!("Redis's users are not copied: add {names} with `catena user add`")
        });
        let functions = self.has_functions.then(|| functions.to_owned());
        [commands, functions, users].into_iter().flatten().collect()
    }
}
