//! Configurations, deltas and node reports round-trip through their wire types.

use catena_proto::config::{ClusterConfig, Delta};
use catena_proto::conversion::config::ParsedDelta;
use catena_proto::report::Report;
use catena_proto::wire;
use proptest::prelude::*;

use crate::conversion::round_trip;
use crate::conversion::strategies::{cluster, cluster_config, delta_item, position, report};

proptest! {
    #[test]
    fn configurations_round_trip(config in cluster_config()) {
        prop_assume!(config.check().is_ok());
        let wire = round_trip(wire::ClusterConfig::from(&config));
        prop_assert_eq!(ClusterConfig::try_from(wire), Ok(config));
    }

    #[test]
    fn reports_round_trip(report in report()) {
        let back = Report::try_from(round_trip(wire::Report::from(report.clone())));
        prop_assert_eq!(back, Ok(report));
    }

    #[test]
    fn deltas_round_trip(
        cluster in cluster(),
        base in position(),
        to in position(),
        items in prop::collection::vec(delta_item(), 0..6),
    ) {
        let delta = Delta { cluster, base, to, items };
        let parsed = ParsedDelta::try_from(round_trip(wire::Delta::from(&delta)));
        prop_assert_eq!(parsed, Ok(ParsedDelta { delta, refused: Vec::new() }));
    }
}
