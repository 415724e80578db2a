//! The data directory, the log and the engine.

pub(crate) mod apply_thread;
pub(crate) mod corruption;
pub mod data_dir;
pub(crate) mod disk_space;
pub(crate) mod disk_watch;
pub(crate) mod epoch_file;
pub(crate) mod log_thread;
pub(crate) mod measure;
pub(crate) mod prev_values;
pub(crate) mod read_pool;
pub(crate) mod reserve;
