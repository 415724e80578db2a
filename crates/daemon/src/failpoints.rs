//! HTTP routes that break a daemon on purpose. They exist only with the feature `testing`.

use axum::Router;
use axum::routing::post;

use crate::essential;

/// Returns routes that make an essential task panic, or block its worker forever, or log 4 MiB.
pub fn routes() -> Router {
    let panic = async || drop(essential::spawn("failpoint", async { panic!("TESTING") }));
    let stall = async || {
        essential::spawn("failpoint", async {
            loop {
                std::thread::park();
            }
        });
    };
    let flood = async || {
        for line in 0..4096 {
            tracing::info!(line, "TESTING {:1024}", "");
        }
    };
    Router::new()
        .route("/debug/testing/panic", post(panic))
        .route("/debug/testing/stall", post(stall))
        .route("/debug/testing/flood-log", post(flood))
}
