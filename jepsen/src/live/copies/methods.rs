//! The ways to copy the workload's keys.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: pauses between pages, and creates directories"
)]

use std::time::Duration;

use catena_client::{Cause, Client, Error, ScanRange, ScanRow};
use catena_proto::rng::Rng;
use serde::Deserialize;

use super::history::{PREFIX, Row, Span};
use super::program::NoCopy;
use super::{Copies, Session};

/// The longest pause between two pages of a scan, which leaves time for a fault.
const PAGE_PAUSE_MS_MAX: u64 = 300;
/// Number of errors after which a scan gives up.
const SCAN_ERRORS_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Method {
    Export,
    Scan,
    Restore,
    RestoreToFile,
    Standby,
}

impl Method {
    /// The standby is last, because the end of a run destroys the cluster for it.
    pub(super) const ALL: [Self; 5] = [
        Self::Export,
        Self::Scan,
        Self::Restore,
        Self::RestoreToFile,
        Self::Standby,
    ];

    pub(super) const fn is_restore(self) -> bool {
        matches!(self, Self::Restore | Self::RestoreToFile | Self::Standby)
    }

    /// Returns the method's name in the progress output.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Export => "an export",
            Self::Scan => "a snapshot scan",
            Self::Restore => "a restore",
            Self::RestoreToFile => "a restore to a file",
            Self::Standby => "a standby",
        }
    }

    /// Returns the name of the method's check, which identifies it in the JSON output.
    pub(super) const fn promise(self) -> &'static str {
        match self {
            Self::Export => "every export matches the history",
            Self::Scan => "every snapshot scan matches the history",
            Self::Restore => "every restore matches the history",
            Self::RestoreToFile => "every restore to a file matches the history",
            Self::Standby => "every promoted standby matches the history",
        }
    }
}

impl Copies<'_> {
    /// Makes a copy. Only restores use the time `to_ms`, and a standby sets it.
    pub(super) async fn copy(
        &self,
        method: Method,
        to_ms: &mut u64,
        session: &Session<'_>,
        rng: &mut Rng,
    ) -> Result<Vec<Row>, NoCopy> {
        let (endpoints, to) = (self.endpoints(), to_ms.to_string());
        let restore = ["backup", "restore", &self.store, "--to", &to];
        match method {
            Method::Export => {
                let export = ["export", "-", "--prefix", PREFIX, "--endpoints", &endpoints];
                parse_export(&self.program.run(&export).await?)
            }
            Method::Scan => scan(&endpoints, rng).await,
            Method::RestoreToFile => {
                let args = [&restore[..], &["--prefix", PREFIX, "--to-file", "-"]].concat();
                parse_export(&self.program.run(&args).await?)
            }
            Method::Restore | Method::Standby => {
                let dir = tempfile::tempdir_in(&self.dir).map_err(NoCopy::failed)?;
                let cluster = self.program.start_cluster(dir.path()).await?;
                let args = [&restore[..], &["--endpoints", &cluster.endpoints]].concat();
                let filled = if method == Method::Standby {
                    let promoted =
                        Box::pin(self.follow_and_promote(&cluster.endpoints, session, rng)).await;
                    promoted.map(|cut_ms| *to_ms = cut_ms)
                } else {
                    self.program.run(&args).await.map(drop)
                };
                let rows = match filled {
                    Ok(()) => scan(&cluster.endpoints, rng).await,
                    Err(why) => Err(why),
                };
                cluster.stop().await;
                drop(tokio::task::spawn_blocking(move || dir.close()).await);
                rows
            }
        }
    }

    /// Returns the spans of time that `backup list` calls restorable.
    pub(super) async fn list(&self) -> Result<Vec<Span>, NoCopy> {
        #[derive(Deserialize)]
        struct Listed {
            restorable: Vec<Window>,
        }
        #[derive(Deserialize)]
        struct Window {
            from_ms: u64,
            to_ms: u64,
        }
        let list = ["backup", "list", &self.store, "--output", "json"];
        let listed: Listed = parse(&self.program.run(&list).await?)?;
        let spans = listed.restorable.iter();
        Ok(spans
            .map(|span| Span::new(span.from_ms, span.to_ms))
            .collect())
    }
}

/// Runs a snapshot scan as [`ScanRange::snapshot`] describes, and continues it after errors.
async fn scan(endpoints: &str, rng: &mut Rng) -> Result<Vec<Row>, NoCopy> {
    let client = Client::builder(endpoints.split(',')).connect().await;
    let client = client.map_err(NoCopy::failed)?;
    let mut scan = client.scan(ScanRange::prefix(PREFIX).snapshot());
    let (mut rows, mut errors) = (Vec::<Row>::new(), 0);
    let row = |row: ScanRow| Row {
        key: row.key,
        value: row.value,
        version: row.version.get(),
        snapshot: Some(row.shard.get()),
    };
    loop {
        match scan.next_page().await {
            Ok(Some(page)) => rows.extend(page.into_iter().map(row)),
            Ok(None) => return Ok(rows),
            Err(why) if errors == SCAN_ERRORS_MAX => return Err(NoCopy::failed(why)),
            Err(why) => {
                errors += 1;
                if matches!(why, Error::Failed(Cause::Interrupted(_))) {
                    let lost = rows.last().and_then(|row| row.snapshot);
                    rows.retain(|row| row.snapshot != lost);
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(rng.below(PAGE_PAUSE_MS_MAX))).await;
    }
}

fn parse_export(export: &[u8]) -> Result<Vec<Row>, NoCopy> {
    #[derive(Deserialize)]
    struct Line {
        key: String,
        value: String,
        version: u64,
    }
    let lines: Vec<&[u8]> = export.trim_ascii().split(|byte| *byte == b'\n').collect();
    let [_header, rows @ .., _trailer] = lines.as_slice() else {
        return Err(NoCopy::Broken("the export has no trailer".into()));
    };
    let row = |line: Line| Row {
        key: line.key.into(),
        value: line.value.into(),
        version: line.version,
        snapshot: None,
    };
    rows.iter().map(|line| parse(line).map(row)).collect()
}

pub(super) fn parse<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, NoCopy> {
    serde_json::from_slice(json).map_err(|why| NoCopy::Broken(format!("invalid output: {why}")))
}
