//! The schemas and parsers of the node, master and settings files. No I/O.
//!
//! This file must not import the rest of the crate, because `fuzz/decoders.rs` includes it by path.

use std::collections::BTreeMap;
use std::path::PathBuf;

use catena_input::quantity;
use catena_proto::ids::ClusterId;
use catena_proto::settings::{Setting, Settings, Unit};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Defines [`CommonKeys`], [`SecurityKeys`], and a struct per file with those keys and its own.
///
/// `#[serde(flatten)]` would not work with `deny_unknown_fields`.
macro_rules! server_files {
    (common $common:tt security $security:tt $($(#[$doc:meta])* $name:ident $own:tt)*) => {
        server_files!(@common $common $security);
        $(server_files!(@file $(#[$doc])* $name $common $security $own);)*
    };
    (@common { $($key:ident: $kind:ty,)* } { $($security_key:ident: $security_kind:ty,)* }) => {
        /// The keys that the files of nodes and masters share.
        #[derive(Debug)]
        pub(crate) struct CommonKeys {
            $(pub(crate) $key: Option<$kind>,)*
            pub(crate) security: SecurityKeys,
        }

        /// The shared keys that configure TLS and authorization.
        #[derive(Debug)]
        pub(crate) struct SecurityKeys {
            $(pub(crate) $security_key: Option<$security_kind>,)*
        }
    };
    (@file $(#[$doc:meta])* $name:ident
        { $($key:ident: $kind:ty,)* } { $($security_key:ident: $security_kind:ty,)* }
        { $($own_key:ident: $own_kind:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Default, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub(crate) struct $name {
            $($key: Option<$kind>,)*
            $($security_key: Option<$security_kind>,)*
            $(pub(crate) $own_key: Option<$own_kind>,)*
        }

        impl $name {
            /// Moves the common keys out of the file.
            pub(crate) fn take_common(&mut self) -> CommonKeys {
                CommonKeys {
                    $($key: self.$key.take(),)*
                    security: SecurityKeys { $($security_key: self.$security_key.take(),)* },
                }
            }
        }
    };
}

// The flags of the same names document the keys.
server_files! {
    common {
        cluster_id: Scalar,
        dir: PathBuf,
        listen: Scalar,
        advertise: Scalar,
        http: Scalar,
        masters: List,
        snapshot_store: String,
        log: String,
        log_format: Scalar,
        workers: Scalar,
    }
    security {
        tls: Scalar,
        auth: Scalar,
        tls_dir: PathBuf,
        tls_cert: PathBuf,
        tls_key: PathBuf,
        tls_ca: PathBuf,
        tls_user_ca: PathBuf,
        tls_users_of: Scalar,
        tls_server_cert: PathBuf,
        tls_server_key: PathBuf,
        tls_expiry_warning: Scalar,
        deny_file: PathBuf,
    }
    /// The file of `catena serve node --config`.
    NodeFile {
        node_id: Scalar,
        resp_listen: Scalar,
        resp_advertise: Scalar,
        resp_sentinel_name: Scalar,
        resp_version: Scalar,
        etcd_listen: Scalar,
        etcd_advertise: Scalar,
        etcd_namespace: Scalar,
        etcd_history: Scalar,
        etcd_txn_ops_max: Scalar,
        etcd_request_bytes_max: Scalar,
        etcd_version: Scalar,
        plaintext_passwords: Scalar,
        zone: Scalar,
        engine: Scalar,
        memory_budget: Scalar,
        disk_warn: Scalar,
        backup_store: String,
        backup_interval: Scalar,
        backup_full_interval: Scalar,
        backup_retention: Scalar,
        backup_rate: Scalar,
        backup_max_age: Scalar,
    }
    /// The file of `catena serve master --config`.
    MasterFile {
        master_id: Scalar,
        election_timeout: Scalar,
        heartbeat_interval: Scalar,
        bootstrap: Scalar,
        join: Scalar,
        auto_join: Scalar,
        restore: PathBuf,
        replicas: Scalar,
        nodes: Scalar,
        shards: Scalar,
        split_keys: List,
        settings: SettingsKey,
        scaling: Scalar,
    }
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

/// A list in a config file: a TOML array, or one comma-separated string as the matching flag takes
/// it.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected an array of strings, or one string")]
pub(crate) enum List {
    Items(Vec<String>),
    Joined(String),
}

impl List {
    /// Returns the list's items, splitting a single string at its commas.
    pub(crate) fn into_items(self) -> Vec<String> {
        match self {
            Self::Items(items) => items,
            Self::Joined(text) => text.split(',').map(str::to_owned).collect(),
        }
    }
}

/// The `settings` key of a master: the path of a settings file, or the settings themselves.
#[derive(Debug, Deserialize)]
#[serde(
    untagged,
    expecting = "expected the path of a file, or a table of settings"
)]
pub(crate) enum SettingsKey {
    File(PathBuf),
    Table(BTreeMap<String, Scalar>),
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

/// Parses a [`NodeFile`] or a [`MasterFile`]. The error message includes the line number.
pub(crate) fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|why| why.to_string().trim_end().to_owned())
}

/// Parses a settings file. Settings that it omits keep their defaults.
pub(crate) fn settings(text: &str) -> Result<Settings, String> {
    settings_table(&parse_toml(text)?)
}

/// Validates a table of settings. Settings that it omits keep their defaults.
pub(crate) fn settings_table(table: &BTreeMap<String, Scalar>) -> Result<Settings, String> {
    let mut values = Vec::new();
    for (name, value) in table {
        let setting = Setting::named(name).ok_or_else(|| format!("unknown setting `{name}`"))?;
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
    fn omitted_settings_keep_their_defaults() {
        let expected = Settings {
            lease_ms: 800,
            ..Settings::default()
        };
        assert_eq!(settings("lease_ms = 800"), Ok(expected));
    }

    #[test]
    fn setting_may_have_quotes_and_a_unit() {
        let clean = settings("lease_ms = 1000\nlog_retained_bytes = 1610612736").expect("valid");
        for lease in ["'1s'", "'1000'", "1000.0"] {
            let text = format!("lease_ms = {lease}\nlog_retained_bytes = '1.5GiB'");
            assert_eq!(settings(&text).as_ref(), Ok(&clean));
        }
    }

    #[test]
    fn errors_name_the_unknown_or_out_of_bounds_setting() {
        let refused = |text| settings(text).expect_err("refused");
        assert!(refused("leese_ms = 1").contains("leese_ms"));
        assert!(refused("lease_ms = 1").contains("lease_ms"));
    }
}
