//! The values and formats of `/metrics`, and the files in `deploy/monitoring`.

mod monitoring;
mod page;
mod requests;
mod resources;

use std::collections::BTreeMap;

use catena_testkit::{http, wait_until};

use crate::harness::Process;

/// The samples of one scrape, by their name with labels.
#[derive(Debug)]
struct Samples(BTreeMap<String, f64>);

impl Samples {
    #[track_caller]
    fn of(process: &Process) -> Self {
        let response = http::get(&process.http, "/metrics");
        assert_eq!(response.status, 200, "{response:?}");
        let samples = response.body.lines().filter(|line| !line.starts_with('#'));
        let parse = |line: &str| {
            let (series, value) = line.rsplit_once(' ').expect("a sample");
            (series.to_owned(), value.parse().expect("a number"))
        };
        Self(samples.map(parse).collect())
    }

    #[track_caller]
    fn get(&self, series: &str) -> f64 {
        let value = self.0.get(series);
        *value.unwrap_or_else(|| panic!("there is no {series} in {self:#?}"))
    }

    /// Returns the increase since `earlier` of each series with this name that has changed, by its
    /// label values, as in `put INVALID`.
    fn increases(&self, earlier: &Self, name: &str) -> BTreeMap<String, f64> {
        let increase = |(series, value): (&String, &f64)| {
            let labels = series.strip_prefix(name)?.strip_prefix('{')?;
            let values: Vec<&str> = labels.split('"').skip(1).step_by(2).collect();
            let increase = value - earlier.0.get(series).unwrap_or(&0.0);
            (increase != 0.0).then(|| (values.join(" "), increase))
        };
        self.0.iter().filter_map(increase).collect()
    }
}

#[track_caller]
fn wait_value(process: &Process, series: &str, value: f64) {
    wait_until(&format!("{series} is {value}"), || {
        Samples::of(process).0.get(series) == Some(&value)
    });
}
