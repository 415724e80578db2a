//! The script command `until GOAL MS`: a condition that the masters must reach within a time limit,
//! while a fault lasts.

use super::cluster::Cluster;
use super::masters::Masters;

/// The interval between checks of the condition.
const POLL_MS: u64 = 500;

/// A condition that a script waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// `whole`: all chains are at full length and in sync, and every config is in effect.
    Restored,
    /// `harmless`: no bad settings are in effect or being rolled out.
    NoRegression,
}

impl Goal {
    /// Parses the name of a goal.
    pub(super) fn of(name: &str) -> Option<Self> {
        match name {
            "whole" => Some(Self::Restored),
            "harmless" => Some(Self::NoRegression),
            _ => None,
        }
    }

    const fn rule(self) -> &'static str {
        match self {
            Self::Restored => "the masters restore the replication factor",
            Self::NoRegression => "rollouts: a regression is rolled back automatically",
        }
    }

    fn divergence(self, cluster: &mut Cluster) -> Option<String> {
        match self {
            Self::Restored => cluster.divergence(),
            Self::NoRegression => cluster.masters.as_ref().and_then(Masters::regression),
        }
    }

    /// Advances time until the goal is reached. Reports a violation if that takes longer than `ms`.
    pub(super) fn wait(self, cluster: &mut Cluster, ms: u64) {
        for _ in 0..ms.div_ceil(POLL_MS) {
            if self.divergence(cluster).is_none() || cluster.oracle.violation().is_some() {
                return;
            }
            cluster.advance(POLL_MS, true);
        }
        if let Some(divergence) = self.divergence(cluster) {
            cluster.oracle.report_violation(self.rule(), divergence);
        }
    }
}
