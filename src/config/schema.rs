//! The files that people write for Catena: start-up configs of nodes and masters, and settings. Text in, values out.
//!
//! Nothing here knows the rest of the program, so that `fuzz/decoders.rs` can read this very file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use catena_input::quantity;
use catena_proto::ids::ClusterId;
use catena_proto::settings::{Setting, Settings, Unit};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The keys of `catena serve node --config`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeFile {
    pub(crate) cluster_id: Option<Scalar>,
    pub(crate) node_id: Option<Scalar>,
    pub(crate) dir: Option<PathBuf>,
    pub(crate) listen: Option<Scalar>,
    pub(crate) advertise: Option<Scalar>,
    pub(crate) http: Option<Scalar>,
    pub(crate) zone: Option<Scalar>,
    pub(crate) masters: Option<List>,
    pub(crate) snapshot_store: Option<String>,
    pub(crate) engine: Option<Scalar>,
    pub(crate) memory_budget: Option<Scalar>,
    pub(crate) disk_warn: Option<Scalar>,
    pub(crate) log: Option<String>,
    pub(crate) log_format: Option<Scalar>,
}

/// The keys of `catena serve master --config`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MasterFile {
    pub(crate) cluster_id: Option<Scalar>,
    pub(crate) master_id: Option<Scalar>,
    pub(crate) dir: Option<PathBuf>,
    pub(crate) listen: Option<Scalar>,
    pub(crate) advertise: Option<Scalar>,
    pub(crate) http: Option<Scalar>,
    pub(crate) masters: Option<List>,
    pub(crate) snapshot_store: Option<String>,
    pub(crate) election_timeout: Option<Scalar>,
    pub(crate) heartbeat_interval: Option<Scalar>,
    pub(crate) log: Option<String>,
    pub(crate) log_format: Option<Scalar>,
    pub(crate) bootstrap: Option<Scalar>,
    pub(crate) join: Option<Scalar>,
    pub(crate) restore: Option<PathBuf>,
    pub(crate) replicas: Option<Scalar>,
    pub(crate) nodes: Option<Scalar>,
    pub(crate) shards: Option<Scalar>,
    pub(crate) split_keys: Option<List>,
    pub(crate) settings: Option<PathBuf>,
}

/// A single value, with or without quotes. Its text goes to the parser of the matching flag.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected a string, a number, true or false")]
pub(crate) enum Scalar {
    Text(String),
    Integer(i64),
    Unsigned(u64),
    Float(f64),
    Bool(bool),
}

impl std::fmt::Display for Scalar {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Text(text) => text.fmt(f),
            Self::Integer(number) => number.fmt(f),
            Self::Unsigned(number) => number.fmt(f),
            Self::Float(number) => number.fmt(f),
            Self::Bool(flag) => flag.fmt(f),
        }
    }
}

/// An array, or one string with commas as the matching flag takes it.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected an array of strings, or one string")]
pub(crate) enum List {
    Items(Vec<String>),
    Joined(String),
}

impl List {
    /// Returns the items.
    pub(crate) fn into_items(self) -> Vec<String> {
        match self {
            Self::Items(items) => items,
            Self::Joined(text) => text.split(',').map(str::to_owned).collect(),
        }
    }
}

/// Parses a cluster id: 32 hex digits, or a UUID.
pub(crate) fn cluster_id(text: &str) -> Result<ClusterId, String> {
    text.trim().replace('-', "").parse().map_err(|_| {
        format!(
            "`{text}` is not 32 hex digits or a UUID; for a new cluster, make one with `uuidgen`"
        )
    })
}

/// Parses the value of a setting: a number in the setting's own unit, or with a unit of its kind.
pub(crate) fn setting_value(unit: Unit, text: &str) -> Result<u64, String> {
    match unit {
        Unit::Milliseconds => quantity::milliseconds(text),
        Unit::Bytes => quantity::size(text),
    }
}

/// Reads a [`NodeFile`] or a [`MasterFile`]. What is wrong is said as a sentence for people, with its line.
pub(crate) fn start_config<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|why| why.to_string().trim_end().to_owned())
}

/// Settings by name; what the file does not name keeps its default.
pub(crate) fn settings(text: &str) -> Result<Settings, String> {
    let file: BTreeMap<String, Scalar> = start_config(text)?;
    let mut values = Vec::new();
    for (name, value) in &file {
        let setting =
            Setting::named(name).ok_or_else(|| format!("there is no setting `{name}`"))?;
        let value = setting_value(setting.unit, &value.to_string());
        values.push((
            name.as_str(),
            value.map_err(|why| format!("{name}: {why}"))?,
        ));
    }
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
    fn a_setting_may_have_quotes_and_a_unit() {
        let clean = settings("lease_ms = 1000\nlog_retained_bytes = 1610612736").expect("valid");
        for lease in ["'1s'", "'1000'", "1000.0"] {
            let text = format!("lease_ms = {lease}\nlog_retained_bytes = '1.5GiB'");
            assert_eq!(settings(&text).as_ref(), Ok(&clean));
        }
    }

    #[test]
    fn an_unknown_name_and_a_value_out_of_bounds_are_named() {
        let refused = |text| settings(text).expect_err("refused");
        assert!(refused("leese_ms = 1").contains("leese_ms"));
        assert!(refused("lease_ms = 1").contains("lease_ms"));
    }
}
