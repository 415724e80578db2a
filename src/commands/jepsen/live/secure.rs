//! `catena jepsen live --secure`: its flag, and the setup of its certificates.

use catena_jepsen::live::secure::{Mode, Secured, SetupError};
use catena_jepsen::live::testbed::Testbed;
use clap::builder::{PossibleValuesParser, TypedValueParser};

use super::LiveArgs;
use crate::cli::exit::Failure;
use crate::dev::layout::{ClusterFile, Layout};

pub(super) fn mode_parser() -> impl TypedValueParser<Value = Mode> {
    let names = Mode::ALL.iter().map(|mode| mode.name());
    PossibleValuesParser::new(names).try_map(|name| name.parse::<Mode>())
}

/// Refuses flags that do not fit a secured run.
pub(super) fn check_flags(args: &LiveArgs) -> Result<(), Failure> {
    if args.secure.is_some() && args.has_resp() {
        return Err(Failure::usage(
            "jepsen live",
            "the resp workloads cannot be combined with --secure: their clients use plaintext",
            "omit one of them",
        ));
    }
    let has_faults = args
        .faults
        .as_ref()
        .is_some_and(|faults| !faults.0.is_empty());
    let flags = [
        ("--faults", has_faults),
        ("--without", !args.without.is_empty()),
        ("--nodes 1", args.nodes == 1),
        // A call fails when its listener restarts.
        ("--workload etcd", args.has_etcd()),
    ];
    match flags.into_iter().find(|(_, given)| *given) {
        Some((flag, _)) if args.secure == Some(Mode::Migrate) => Err(Failure::usage(
            "jepsen live",
            format!("{flag} cannot be combined with --secure=migrate, in which no write may fail"),
            "omit it, or use --secure",
        )),
        _ => Ok(()),
    }
}

/// Creates the certificates of a secured run, if `--secure` is given.
pub(super) fn create<'a>(
    args: &LiveArgs,
    layout: &Layout,
    cluster: &ClusterFile,
    testbed: &'a Testbed,
) -> Result<Option<Secured<'a>>, Failure> {
    let create = |mode| Secured::new(mode, testbed, cluster.cluster_id, layout.dir().join("tls"));
    let created = args.secure.map(create).transpose();
    created.map_err(|why| setup_failed(&why))
}

pub(super) fn setup_failed(why: &SetupError) -> Failure {
    let help = "pass --dir DIR to keep the logs of its processes";
    Failure::local("securing the cluster", why, help)
}
