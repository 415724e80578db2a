//! Reads, writes and watches.

mod costs;
mod eviction;
mod operations;
mod quotas;
mod real_file;
mod restored_rows;
mod sessions;
mod slow_link;
mod watch;
