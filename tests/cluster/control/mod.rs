//! The control plane: membership, placement, settings, restores and upgrades.

mod bootstrap;
mod control_loop;
mod floor;
mod healing;
mod master_membership;
mod masters;
mod placement;
mod quotas;
mod recovery;
mod relay;
mod replicas;
mod resize;
mod restore;
mod rollouts;
mod scale;
mod snapshot_store;
mod staging;
mod upgrades;
