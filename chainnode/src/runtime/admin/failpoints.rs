//! HTTP endpoints that inject faults. Only `testing` builds have them.

use std::sync::Arc;

use axum::Router;
use axum::http::{StatusCode, Uri};
use axum::routing::post;
use bytes::Bytes;

use crate::runtime::config::fault_switch::Mode;
use crate::runtime::config::store::ConfigStore;
use crate::runtime::state::topology::Topology;
use crate::runtime::storage::Storage;

/// Returns the routes under `/debug/testing`.
pub(crate) fn routes(
    configs: Arc<ConfigStore>,
    storage: Arc<Storage>,
    topology: Arc<Topology>,
) -> Router {
    let refuse_configs = move |uri: Uri| {
        let response = match set_fault_mode(&configs, uri.query().unwrap_or_default()) {
            Ok(mode) => (StatusCode::OK, mode),
            Err(why) => (StatusCode::BAD_REQUEST, format!("{why}\n")),
        };
        async move { response }
    };
    let corrupt_row = move |uri: Uri| {
        let query = uri.query().unwrap_or_default().to_owned();
        let (storage, topology) = (Arc::clone(&storage), Arc::clone(&topology));
        async move {
            let corrupt = move || inject_row_fault(&storage, &topology, &query);
            match tokio::task::spawn_blocking(corrupt).await {
                Ok(Ok(())) => (StatusCode::OK, "done\n".to_owned()),
                Ok(Err(why)) => (StatusCode::NOT_FOUND, format!("{why}\n")),
                Err(why) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{why}\n")),
            }
        }
    };
    Router::new()
        .route("/debug/testing/refuse-configs", post(refuse_configs))
        .route("/debug/testing/harm-row", post(corrupt_row))
        .route(
            "/debug/testing/hold-reads",
            post(|| async { crate::engine::hold_reads(true) }),
        )
        .route(
            "/debug/testing/release-reads",
            post(|| async { crate::engine::hold_reads(false) }),
        )
        .merge(catena_daemon::failpoints::routes())
}

/// Handles `POST /debug/testing/refuse-configs?on=true|false&mode=nack|ignore|silent`.
fn set_fault_mode(configs: &ConfigStore, query: &str) -> Result<String, String> {
    let value = |name: &str| {
        query
            .split('&')
            .filter_map(|pair| pair.split_once('='))
            .find_map(|(key, value)| (key == name).then_some(value))
    };
    let mode = match (value("on"), value("mode").unwrap_or("nack")) {
        (Some("false"), _) => Mode::Off,
        (Some("true"), "nack") => Mode::Nack,
        (Some("true"), "ignore") => Mode::Ignore,
        (Some("true"), "silent") => Mode::Silent,
        _ => return Err("expected ?on=true|false and mode=nack|ignore|silent".to_owned()),
    };
    tracing::warn!(?mode, "TESTING: config fault switch set");
    configs.set_fault_mode(mode);
    Ok(format!("{mode:?}\n"))
}

/// Handles `POST /debug/testing/harm-row?key=K`, which flips a bit of the row. With `&value=V` it
/// replaces the value instead, with a valid checksum.
fn inject_row_fault(storage: &Storage, topology: &Topology, query: &str) -> Result<(), String> {
    use crate::engine::{RepairOutcome, RowRepair, StoredRow, row_digest};

    const TRIES: usize = 100;

    let value = |name: &str| {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let mut named = pairs.filter(|(key, _)| *key == name);
        named.next().map(|(_, value)| value.to_owned())
    };
    let key = value("key").ok_or("the query parameter `key` is required")?;
    let why = |error: crate::engine::EngineError| error.to_string();
    let absent = || format!("{key} is not in the state");
    let Some(other) = value("value") else {
        let corrupted = storage.engine.harm(key.as_bytes()).map_err(why)?;
        return if corrupted { Ok(()) } else { Err(absent()) };
    };
    let row = Bytes::from(key.clone());
    // The scrub may be tracking another key at the same time.
    for _ in 0..TRIES {
        storage.engine.look_at(&row);
        let stored = storage.engine.get(&row).map_err(why)?;
        let stored = stored.ok_or_else(absent)?;
        let chain = topology.chain_of(&row).ok_or_else(absent)?;
        let repair = RowRepair {
            key: row.clone(),
            found: Some(row_digest(&stored)),
            row: Some(StoredRow {
                value: other.clone().into(),
                ..stored
            }),
            as_of: catena_proto::ids::Seq::ZERO,
            wipes: storage.engine.wipes(),
        };
        if storage.engine.mend(chain.shard, &repair).map_err(why)? == RepairOutcome::Done {
            return Ok(());
        }
    }
    Err(format!("{key} keeps being overwritten"))
}
