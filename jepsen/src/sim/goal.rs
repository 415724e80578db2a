//! `until WHAT MS`: what masters bring about by themselves, within a bound, while a fault lasts.

use super::cluster::Cluster;
use super::masters::Masters;

/// Time between two looks.
const LOOK_MS: u64 = 500;

/// What a script waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// `whole`: chains of the wanted length, in sync, and each config in force.
    Whole,
    /// `harmless`: no settings that do harm.
    Harmless,
}

impl Goal {
    /// The goal of this name.
    pub(super) fn of(name: &str) -> Option<Self> {
        match name {
            "whole" => Some(Self::Whole),
            "harmless" => Some(Self::Harmless),
            _ => None,
        }
    }

    const fn rule(self) -> &'static str {
        match self {
            Self::Whole => "the masters restore the wanted length",
            Self::Harmless => "roll-outs: harm goes back by itself (DESIGN §4.4)",
        }
    }

    fn lacks(self, cluster: &mut Cluster) -> Option<String> {
        match self {
            Self::Whole => cluster.lacks(),
            Self::Harmless => cluster.masters.as_ref().and_then(Masters::harm),
        }
    }

    /// Lets time pass until it is reached. That it never is breaks a rule.
    pub(super) fn wait(self, cluster: &mut Cluster, ms: u64) {
        for _ in 0..ms.div_ceil(LOOK_MS) {
            if self.lacks(cluster).is_none() || cluster.oracle.violation().is_some() {
                return;
            }
            cluster.pass(LOOK_MS, true);
        }
        if let Some(lacks) = self.lacks(cluster) {
            cluster.oracle.report_violation(self.rule(), lacks);
        }
    }
}
