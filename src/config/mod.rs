//! The TOML files that operators write: node and master configuration, and cluster settings.

pub(crate) mod schema;
pub(crate) mod settings_file;
