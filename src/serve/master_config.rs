//! The start-up config of a master: flag over `CATENA_*` variable over file, as a node's.
//!
//! What `--bootstrap` brings is no start-up config: it says how a *new* cluster
//! shall look, and a master whose folder holds a cluster does not look at it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use catena_input::{address, quantity};
use catena_master::raft::Timing;
use catena_master::runtime::{Bootstrap, StartMode};
use catena_master::state::bootstrap::even_split_keys;
use catena_proto::ids::{ClusterId, MasterId};
use catena_proto::limits::MASTERS_MAX;

use super::config::{bad, masters, needed};
use super::keys::{self, Startup, key, read};
use crate::cli::exit::Failure;
use crate::config::schema::{self, List, MasterFile};
use crate::config::settings_file;

/// Copies of each shard of a new cluster, unless told otherwise.
const REPLICAS_DEFAULT: u32 = 3;

/// Where the daemon's keys come from; each is a flag, a variable and a key of the file.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct MasterFlags {
    /// Read keys from this TOML file; flags and variables win over it
    #[arg(long, env = "CATENA_CONFIG", value_name = "FILE", value_parser = crate::cli::arguments::path())]
    pub(crate) config: Option<PathBuf>,
    /// The cluster that the master belongs to (32 hex digits or a UUID; `uuidgen` makes one for a new cluster)
    #[arg(long, env = "CATENA_CLUSTER_ID", value_name = "ID", value_parser = schema::cluster_id)]
    pub(crate) cluster_id: Option<ClusterId>,
    /// The master's number; in a new cluster its place in --masters, from 1
    #[arg(long, env = "CATENA_MASTER_ID", value_name = "N")]
    pub(crate) master_id: Option<u64>,
    /// The master's folder
    #[arg(long, env = "CATENA_DIR", value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// The gRPC address to listen on [default: 127.0.0.1:7501]
    #[arg(long, env = "CATENA_LISTEN", value_name = "ADDR", value_parser = address::listen)]
    pub(crate) listen: Option<SocketAddr>,
    /// The gRPC address that others reach the master at, HOST:PORT [default: its place in --masters, or --listen]
    #[arg(long, env = "CATENA_ADVERTISE", value_name = "ADDR", value_parser = address::parse)]
    pub(crate) advertise: Option<String>,
    /// The HTTP address for /livez, /readyz and /metrics [default: 127.0.0.1:7502]
    #[arg(long, env = "CATENA_HTTP", value_name = "ADDR", value_parser = address::listen)]
    pub(crate) http: Option<SocketAddr>,
    /// Every master of a new cluster, HOST:PORT,HOST:PORT, in the order of their ids; later only places to look at
    #[arg(
        long,
        env = "CATENA_MASTERS",
        value_name = "LIST",
        value_delimiter = ','
    )]
    pub(crate) masters: Option<Vec<String>>,
    /// Where the snapshots of the cluster's state go, such as file:///srv/catena
    #[arg(long, env = "CATENA_SNAPSHOT_STORE", value_name = "URL")]
    pub(crate) snapshot_store: Option<String>,
    /// Raft's election timeout, at least 2.5 round trips between masters; replacing a lost leader takes about 1.5 times as long [default: 500ms]
    #[arg(long, env = "CATENA_ELECTION_TIMEOUT", value_name = "DURATION", value_parser = quantity::duration)]
    pub(crate) election_timeout: Option<Duration>,
    /// Time between the leader's heartbeats, at most a third of the election timeout [default: 30 % of it]
    #[arg(long, env = "CATENA_HEARTBEAT_INTERVAL", value_name = "DURATION", value_parser = quantity::duration)]
    pub(crate) heartbeat_interval: Option<Duration>,
    /// Make a new cluster when the folder is empty; ignored when it is not
    #[arg(long, conflicts_with_all = ["join", "restore"])]
    pub(crate) bootstrap: bool,
    /// Wait to be added to a cluster (`catena master add`) when the folder is empty; ignored when it is not
    #[arg(long, conflicts_with = "restore")]
    pub(crate) join: bool,
    /// Go on from a backup when the folder is empty and every master is lost; ignored when it is not
    #[arg(long, value_name = "FILE")]
    pub(crate) restore: Option<PathBuf>,
    /// Members of each chain of the new cluster [default: 3]
    #[arg(long, value_name = "N", value_parser = count::<7>)]
    pub(crate) replicas: Option<u32>,
    /// Wait for so many nodes before the new cluster's chains are made, and spread them over all [default: as many as a chain has members]
    #[arg(long, value_name = "N", value_parser = count::<10_000>)]
    pub(crate) nodes: Option<u32>,
    /// Shards of the new cluster, cut at evenly spaced hex prefixes [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "split_keys", value_parser = count::<4096>)]
    pub(crate) shards: Option<u32>,
    /// Where one shard of the new cluster ends and the next begins
    #[arg(long, value_name = "A,B,C", value_delimiter = ',')]
    pub(crate) split_keys: Option<Vec<String>>,
    /// The new cluster's settings, a TOML file
    #[arg(long, value_name = "FILE")]
    pub(crate) settings: Option<PathBuf>,
}

/// The keys in force.
#[derive(Clone, Debug)]
pub(crate) struct MasterStart {
    /// The cluster that the master belongs to.
    pub(crate) cluster: ClusterId,
    /// The master.
    pub(crate) master: MasterId,
    /// Its folder.
    pub(crate) dir: PathBuf,
    /// Its gRPC address.
    pub(crate) listen: SocketAddr,
    /// Where others reach it.
    pub(crate) advertise: String,
    /// Its HTTP address.
    pub(crate) http: SocketAddr,
    /// Every master of a new cluster, in the order of their ids; later only places to look at.
    pub(crate) masters: Vec<String>,
    /// Where snapshots go, if anywhere.
    pub(crate) snapshot_store: Option<String>,
    /// What an empty folder is for.
    pub(crate) beginning: Option<StartMode>,
    /// The logging keys, and warnings about the other keys.
    pub(crate) startup: Startup,
    /// Raft's heartbeat interval and election timeout.
    pub(crate) timing: Timing,
}

/// Reads the file, if one is named, and puts flags and variables over it.
pub(crate) fn resolve(flags: MasterFlags) -> Result<MasterStart, Failure> {
    let text = read(flags.config.as_deref())?;
    merge(flags, &text)
}

fn merge(flags: MasterFlags, file: &str) -> Result<MasterStart, Failure> {
    let name = flags
        .config
        .as_ref()
        .map_or_else(|| "the config".into(), |p| p.display().to_string());
    let mut file: MasterFile = schema::start_config(file).map_err(|why| {
        bad(
            name,
            why,
            "`catena serve master --help` lists the keys; everything else is a cluster setting",
        )
    })?;
    let timing = timing(&flags, &mut file)?;
    let mut startup = Startup::new(file.log.take(), file.log_format.take())?;
    let beginning = beginning(flags.clone(), &mut file, &mut startup)?;
    let id = keys::id("master_id", flags.master_id, file.master_id)?;
    let masters = list(masters(
        flags.masters.or(file.masters.map(List::into_items)),
    )?)?;
    let listen = keys::listen("listen", flags.listen, file.listen, 7501)?;
    let file_advertise = file.advertise.filter(|_| flags.advertise.is_none());
    let advertise = key("advertise", flags.advertise, file_advertise, address::parse)?;
    let cluster = key(
        "cluster_id",
        flags.cluster_id,
        file.cluster_id,
        schema::cluster_id,
    )?;
    let dir = startup.dir(flags.dir.or(file.dir))?;
    // A shared file keeps `bootstrap`, also for a master that has joined or moved since.
    let begins = matches!(beginning, Some(StartMode::New(_) | StartMode::Restore(_)))
        && !catena_master::raft::is_used(&dir);
    let place = place(id, &masters, begins)?;
    let advertise = match (advertise, place) {
        (Some(advertise), Some(place)) if begins && advertise != place => {
            return Err(bad(
                "advertise",
                format!("it is {advertise}, and the list of masters has {place} at place {id}"),
                "make both say the same, or leave advertise away",
            ));
        }
        // The masters of a new cluster know each other by the list as it is written.
        (_, Some(place)) if begins => place,
        (None, Some(place)) => place,
        (advertise, _) => startup.advertise(advertise, listen, &masters)?,
    };
    Ok(MasterStart {
        cluster: needed(cluster, "cluster_id")?,
        master: MasterId::new(id),
        dir,
        listen,
        advertise,
        http: keys::listen("http", flags.http, file.http, 7502)?,
        masters,
        snapshot_store: keys::snapshot_store(flags.snapshot_store.or(file.snapshot_store))?,
        beginning,
        timing,
        startup,
    })
}

/// Parses a number from 1 to `MAX`.
fn count<const MAX: u32>(text: &str) -> Result<u32, String> {
    let count = u32::try_from(quantity::number(text)?).ok();
    count
        .filter(|count| (1..=MAX).contains(count))
        .ok_or_else(|| format!("{text} is not in 1..={MAX}"))
}

/// Returns what to do with an empty data directory. One of `--bootstrap`, `--join` and `--restore`
/// overrides all three keys, so a master can join with the file that created the cluster.
fn beginning(
    mut flags: MasterFlags,
    file: &mut MasterFile,
    startup: &mut Startup,
) -> Result<Option<StartMode>, Failure> {
    if !flags.bootstrap && !flags.join && flags.restore.is_none() {
        let switch = |text: &str| {
            text.to_lowercase()
                .parse()
                .map_err(|_| format!("`{text}` is not true or false"))
        };
        flags.bootstrap = key("bootstrap", None, file.bootstrap.take(), switch)? == Some(true);
        flags.join = key("join", None, file.join.take(), switch)? == Some(true);
        flags.restore = file.restore.take();
    }
    let has_layout_flag = flags.replicas.or(flags.nodes).or(flags.shards).is_some()
        || flags.split_keys.is_some()
        || flags.settings.is_some();
    if has_layout_flag && !flags.bootstrap {
        let why =
            "--replicas, --nodes, --shards, --split-keys and --settings describe a new cluster";
        return Err(bad("bootstrap", why, "add --bootstrap, or remove them"));
    }
    flags.replicas = key("replicas", flags.replicas, file.replicas.take(), count::<7>)?;
    flags.nodes = key("nodes", flags.nodes, file.nodes.take(), count::<10_000>)?;
    if flags.shards.is_none() && flags.split_keys.is_none() {
        flags.shards = key("shards", None, file.shards.take(), count::<4096>)?;
        flags.split_keys = file.split_keys.take().map(List::into_items);
        if flags.shards.is_some() && flags.split_keys.is_some() {
            return Err(bad("shards", "`split_keys` is set too", "keep one of them"));
        }
    }
    match (flags.bootstrap, flags.join, flags.restore.take()) {
        (false, false, None) => Ok(None),
        (true, false, None) => {
            flags.settings = startup.path("settings", flags.settings.or(file.settings.take()))?;
            Ok(Some(StartMode::New(new_cluster(&flags)?)))
        }
        (false, true, None) => Ok(Some(StartMode::Join)),
        (false, false, backup) => Ok(startup.path("restore", backup)?.map(StartMode::Restore)),
        _ => Err(bad(
            "bootstrap",
            "`bootstrap`, `join` and `restore` exclude each other",
            "keep one of them",
        )),
    }
}

fn timing(flags: &MasterFlags, file: &mut MasterFile) -> Result<Timing, Failure> {
    const HELP: &str = "set election_timeout to at least 2.5 round trips between the masters, such as \"1s\", and heartbeat_interval to at most a third of it";
    let (timeout, interval) = (file.election_timeout.take(), file.heartbeat_interval.take());
    let duration = |name, flag, file| key(name, flag, file, quantity::duration);
    Timing::new(
        duration("election_timeout", flags.election_timeout, timeout)?,
        duration("heartbeat_interval", flags.heartbeat_interval, interval)?,
    )
    .map_err(|why| bad(why.key, why.to_string(), HELP))
}

const LIST_HELP: &str =
    "name the masters as HOST:PORT; for a new cluster every one, in the order of their ids";

fn list(masters: Vec<String>) -> Result<Vec<String>, Failure> {
    if masters.is_empty() {
        return Err(bad("masters", "it is not set", LIST_HELP));
    }
    if masters.len() > MASTERS_MAX {
        let why = format!("{} are named, {MASTERS_MAX} may be", masters.len());
        return Err(bad("masters", why, "3 or 5 are usual"));
    }
    for (at, addr) in masters.iter().enumerate() {
        if masters[..at].contains(addr) {
            return Err(bad("masters", format!("{addr} is named twice"), LIST_HELP));
        }
    }
    Ok(masters)
}

/// This master's address in the list. A cluster that begins counts its masters by it; a master that was added later
/// has no place there, or another one's.
fn place(id: u64, masters: &[String], begins: bool) -> Result<Option<String>, Failure> {
    let place = usize::try_from(id).ok().and_then(|id| id.checked_sub(1));
    let place = place.and_then(|at| masters.get(at)).cloned();
    if id == 0 || begins && place.is_none() {
        let why = format!("{id} has no place in a list of {}", masters.len());
        return Err(bad("master_id", why, LIST_HELP));
    }
    Ok(place)
}

/// How the new cluster shall look.
fn new_cluster(flags: &MasterFlags) -> Result<Bootstrap, Failure> {
    let split_keys = match &flags.split_keys {
        Some(keys) => keys
            .iter()
            .map(|key| Bytes::copy_from_slice(key.as_bytes()))
            .collect(),
        None => {
            let shards = usize::try_from(flags.shards.unwrap_or(1)).unwrap_or(usize::MAX);
            even_split_keys(shards)
                .map_err(|why| bad("shards", why.to_string(), "ask for fewer shards"))?
        }
    };
    let rising = split_keys.windows(2).all(|pair| pair[0] < pair[1]);
    if !rising || split_keys.iter().any(Bytes::is_empty) {
        return Err(bad(
            "split_keys",
            "a key is empty or not above the one before it",
            "give them in rising order, each once",
        ));
    }
    let replicas = flags.replicas.unwrap_or(REPLICAS_DEFAULT);
    Ok(Bootstrap {
        split_keys,
        replicas: usize::try_from(replicas).unwrap_or(usize::MAX),
        nodes: usize::try_from(flags.nodes.unwrap_or(0)).unwrap_or(usize::MAX),
        settings: settings_file::read(flags.settings.as_deref())?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
        cluster_id = "0000000000000000000000000000002a"
        master_id = 2
        dir = "/srv/catena/master"
        listen = "0.0.0.0:7000"
        masters = ["m1:1", "m2:2", "m3:3"]
    "#;

    #[test]
    fn a_master_is_known_by_its_place_in_the_list() {
        let start = merge(MasterFlags::default(), FILE).expect("complete");
        assert_eq!(start.master, MasterId::new(2));
        assert_eq!(start.advertise, "m2:2");
        assert_eq!(start.http.port(), 7502);
        assert!(start.beginning.is_none());
        let third = MasterFlags {
            master_id: Some(3),
            ..MasterFlags::default()
        };
        assert_eq!(merge(third, FILE).expect("complete").advertise, "m3:3");
    }

    #[test]
    fn a_place_that_is_not_there_or_another_ones_is_refused() {
        let refused = |change: fn(&mut MasterFlags)| {
            let mut flags = MasterFlags {
                bootstrap: true,
                ..MasterFlags::default()
            };
            change(&mut flags);
            let failure = merge(flags, FILE).expect_err("refused");
            assert_eq!(failure.status, 2);
            failure.what
        };
        assert_eq!(refused(|f| f.master_id = Some(0)), "master_id");
        assert_eq!(refused(|f| f.master_id = Some(4)), "master_id");
        assert_eq!(refused(|f| f.advertise = Some("m1:1".into())), "advertise");
        assert_eq!(
            refused(|f| f.masters = Some(vec!["a:1".into(), "a:1".into()])),
            "masters"
        );
    }

    #[test]
    fn a_new_cluster_is_made_only_when_asked_for_and_only_from_a_plan_that_holds() {
        let flags = |split: &[&str]| MasterFlags {
            bootstrap: true,
            split_keys: Some(split.iter().map(ToString::to_string).collect()),
            ..MasterFlags::default()
        };
        let start = merge(flags(&["b", "m"]), FILE).expect("complete");
        let Some(StartMode::New(new)) = start.beginning else {
            panic!("no new cluster");
        };
        assert_eq!((new.split_keys.len(), new.replicas), (2, 3));
        assert_eq!(
            merge(flags(&["m", "b"]), FILE).expect_err("falling").what,
            "split_keys"
        );
    }

    #[test]
    fn a_master_that_was_added_later_needs_no_place_in_the_list() {
        let flags = |advertise: Option<&str>| MasterFlags {
            join: true,
            master_id: Some(4),
            advertise: advertise.map(str::to_owned),
            ..MasterFlags::default()
        };
        let start = merge(flags(Some("m4:4")), FILE).expect("complete");
        assert_eq!(start.advertise, "m4:4");
        assert!(matches!(start.beginning, Some(StartMode::Join)));
        let mut local = flags(None);
        local.masters = Some(vec!["127.0.0.1:1".into()]);
        let start = merge(local, FILE).expect("complete");
        assert_eq!(start.advertise, "127.0.0.1:7000");
    }

    #[test]
    fn a_master_that_has_joined_restarts_with_the_file_that_created_the_cluster() {
        let dir = tempfile::tempdir().expect("a directory");
        let start = || {
            let flags = MasterFlags {
                master_id: Some(4),
                dir: Some(dir.path().to_owned()),
                advertise: Some("m4:4".into()),
                ..MasterFlags::default()
            };
            merge(flags, &format!("{FILE}\nbootstrap = true"))
        };
        assert_eq!(start().expect_err("no place").what, "master_id");
        std::fs::write(dir.path().join("identity.json"), "").expect("written");
        assert_eq!(start().expect("a used directory").advertise, "m4:4");
    }

    #[test]
    fn the_file_may_describe_the_new_cluster_and_flags_override_it() {
        let file = format!("{FILE}\nbootstrap = true\nshards = 4\nreplicas = '2'");
        let begin = |change: fn(&mut MasterFlags), file: &str| {
            let mut flags = MasterFlags::default();
            change(&mut flags);
            merge(flags, file).map(|start| start.beginning)
        };
        let layout = |change| match begin(change, &file) {
            Ok(Some(StartMode::New(new))) => (new.split_keys.len() + 1, new.replicas),
            other => panic!("{other:?}"),
        };
        assert_eq!(layout(|_| ()), (4, 2));
        assert_eq!(layout(|f| f.split_keys = Some(vec!["m".into()])), (2, 2));
        assert!(matches!(
            begin(|f| f.join = true, &file),
            Ok(Some(StartMode::Join))
        ));
        assert!(begin(|_| (), &format!("{file}\njoin = true")).is_err());
        assert!(begin(|f| f.shards = Some(2), FILE).is_err());
    }

    #[test]
    fn raft_timing_comes_from_flag_or_file_and_is_validated() {
        let timing = |flag_ms: Option<u64>, keys: &str| {
            let flags = MasterFlags {
                election_timeout: flag_ms.map(Duration::from_millis),
                ..MasterFlags::default()
            };
            let timing = merge(flags, &format!("{FILE}{keys}"))
                .map_err(|why| why.what)?
                .timing;
            let (timeout, interval) = (timing.election_timeout(), timing.heartbeat_interval());
            Ok::<_, String>((timeout.as_millis(), interval.as_millis()))
        };
        assert_eq!(timing(None, ""), Ok((500, 150)));
        assert_eq!(timing(None, "election_timeout = '2s'"), Ok((2000, 600)));
        let both = "election_timeout = '2s'\nheartbeat_interval = '100ms'";
        assert_eq!(timing(Some(300), both), Ok((300, 100)));
        assert_eq!(timing(Some(299), both), Err("heartbeat_interval".into()));
        for bad in ["99ms", "2m", "soon", "500"] {
            let keys = format!("election_timeout = '{bad}'");
            assert_eq!(timing(None, &keys), Err("election_timeout".into()), "{bad}");
        }
    }

    #[test]
    fn a_nodes_key_is_no_masters_key() {
        let failure = merge(MasterFlags::default(), "engine = 'fjall'").expect_err("unknown");
        assert!(failure.why.contains("engine"), "{}", failure.why);
    }
}
