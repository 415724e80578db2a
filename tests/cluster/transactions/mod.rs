//! Transactions across shards.

mod batches;
mod operations;
mod restores;
mod scans;
mod transact;
mod upgrades;
