//! The files that people write for Catena: start-up configs of nodes and masters, and settings. Text in, values out.
//!
//! Nothing here knows the rest of the program, so that `fuzz/decoders.rs` can read this very file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use catena_proto::ids::ClusterId;
use catena_proto::settings::Settings;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The keys of `catena serve node --config`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeFile {
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) node_id: Option<u64>,
    pub(crate) dir: Option<PathBuf>,
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) advertise: Option<String>,
    pub(crate) http: Option<SocketAddr>,
    pub(crate) zone: Option<String>,
    pub(crate) masters: Option<Vec<String>>,
    pub(crate) snapshot_store: Option<String>,
    pub(crate) engine: Option<String>,
    pub(crate) memory_budget: Option<Size>,
    pub(crate) disk_warn: Option<Size>,
}

/// A size in a config file.
#[derive(Debug, Deserialize)]
#[serde(
    untagged,
    expecting = "expected a size such as \"4GiB\", or a number of bytes"
)]
pub(crate) enum Size {
    Bytes(u64),
    WithUnit(String),
}

impl std::fmt::Display for Size {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Bytes(bytes) => bytes.fmt(f),
            Self::WithUnit(text) => text.fmt(f),
        }
    }
}

/// The keys of `catena serve master --config`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MasterFile {
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) master_id: Option<u64>,
    pub(crate) dir: Option<PathBuf>,
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) advertise: Option<String>,
    pub(crate) http: Option<SocketAddr>,
    pub(crate) masters: Option<Vec<String>>,
    pub(crate) snapshot_store: Option<String>,
}

/// Reads a [`NodeFile`] or a [`MasterFile`]. What is wrong is said as a sentence for people, with its line.
pub(crate) fn start_config<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|why| why.to_string().trim_end().to_owned())
}

/// Settings by name; what the file does not name keeps its default.
pub(crate) fn settings(text: &str) -> Result<Settings, String> {
    let file: BTreeMap<String, u64> = start_config(text)?;
    let values = file.iter().map(|(name, value)| (name.as_str(), *value));
    let settings = Settings::default().with(values);
    settings.map_err(|why| why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_named_keeps_its_default() {
        let wanted = Settings {
            lease_ms: 800,
            ..Settings::default()
        };
        assert_eq!(settings("lease_ms = 800"), Ok(wanted));
    }

    #[test]
    fn an_unknown_name_and_a_value_out_of_bounds_are_named() {
        let refused = |text| settings(text).expect_err("refused");
        assert!(refused("leese_ms = 1").contains("leese_ms"));
        assert!(refused("lease_ms = 1").contains("lease_ms"));
    }
}
