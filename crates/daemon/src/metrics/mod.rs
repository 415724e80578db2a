//! The parts of `/metrics` that nodes and masters share: the two text formats, the metrics of the
//! process and its build, and the gauge of open alarms.

mod process;

use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, CONTENT_TYPE, VARY};
use axum::response::{IntoResponse, Response};
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Converts a count to the value of a gauge.
#[must_use]
pub fn gauge_value(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

/// Returns the metrics of `registry` as a part of a page, for [`respond`].
#[must_use]
pub fn text(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = encode_registry(&mut text, registry);
    text
}

/// Adds the metrics of the process to `page`, and returns it as OpenMetrics if the request accepts
/// that, and otherwise in the Prometheus text format.
pub async fn respond(request: &HeaderMap, mut page: String) -> Response {
    let registry = tokio::task::spawn_blocking(process::sample).await;
    // Writing to a string cannot fail.
    let _ = encode(&mut page, &registry.unwrap_or_default());
    let mut accepted = request
        .get_all(ACCEPT)
        .iter()
        .flat_map(|value| value.to_str());
    let (kind, page) = if accepted.any(|value| value.contains("application/openmetrics-text")) {
        (OPEN_METRICS, page)
    } else {
        (PROMETHEUS_TEXT, prometheus_text(&page))
    };
    ([(CONTENT_TYPE, kind), (VARY, "accept")], page).into_response()
}

/// Converts OpenMetrics to the Prometheus text format, in which `HELP` and `TYPE` name a counter
/// with its suffix `_total`. Samples are the same in both, and `UNIT` and `EOF` become comments.
fn prometheus_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut lines = open_metrics.split_inclusive('\n').peekable();
    while let Some(line) = lines.next() {
        let help = line.strip_prefix("# HELP ");
        if let Some((name, help)) = help.and_then(|rest| rest.split_once(' '))
            && lines.next_if(|kind| kind.ends_with(" counter\n")).is_some()
        {
            text += &format!("# HELP {name}_total {help}# TYPE {name}_total counter\n");
        } else {
            text += line;
        }
    }
    text
}

/// Adds the gauge `open_alarms` to the registry of one scrape: the number of open alarms with each
/// name. The names in `known` have a series even while they are not open.
pub fn register_alarms<'a>(
    registry: &mut Registry,
    known: &[&'a str],
    open: impl Iterator<Item = &'a str>,
) {
    let alarms = Family::<_, Gauge>::default();
    for (name, count) in known
        .iter()
        .map(|name| (*name, 0))
        .chain(open.map(|name| (name, 1)))
    {
        let labels = [("alarm", name.to_owned())];
        alarms.get_or_create(&labels).inc_by(count);
    }
    let help = "Alarms that this process has open, by the name that `catena status` shows";
    registry.register("open_alarms", help, alarms);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_descriptors_of_counters_differ_between_the_formats() {
        let gauge = "# HELP b A counter\n# TYPE b gauge\nb 2\n# EOF\n";
        let open = format!("# HELP a Some help.\n# TYPE a counter\na_total 1\n{gauge}");
        let text = format!("# HELP a_total Some help.\n# TYPE a_total counter\na_total 1\n{gauge}");
        assert_eq!(prometheus_text(&open), text);
    }
}
