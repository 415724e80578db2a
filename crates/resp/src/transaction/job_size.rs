//! The size limit of new jobs. A worker stores a job again with further fields, and drops it if that fails.
//!
//! Jobs are parsed here instead of searched, because their arguments may use the same names.

use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::celery::Envelope;
use crate::limits::{JOB_BYTES_MAX, RETRIED_TASK_BYTES_MAX, SCHEDULED_JOB_BYTES_MAX};
use crate::reply::Reply;

#[derive(Deserialize)]
struct SidekiqJob {
    jid: Option<IgnoredAny>,
    created_at: Option<IgnoredAny>,
    /// Sidekiq adds it at the first failure.
    retry_count: Option<IgnoredAny>,
}

impl SidekiqJob {
    const fn is_new(&self) -> bool {
        self.jid.is_some() && self.created_at.is_some() && self.retry_count.is_none()
    }
}

/// Refuses the command `name` if it enqueues a job whose record might exceed the largest element.
/// `is_retry` returns true if the listener knows that a worker has popped that job before.
pub(crate) fn check_job_size(
    name: &str,
    args: &[Bytes],
    is_retry: impl Fn() -> bool,
) -> Result<(), Reply> {
    let (bytes_max, jobs) = match (name, args) {
        ("lpush", [_, _, jobs @ ..]) => (JOB_BYTES_MAX, jobs),
        ("zadd", [_, key, jobs @ ..]) if key.ends_with(b"schedule") => {
            (SCHEDULED_JOB_BYTES_MAX, jobs)
        }
        _ => return Ok(()),
    };
    if (jobs.iter()).any(|job| job.len() > bytes_max && !may_exceed_limit(job, &is_retry)) {
        return Err(Reply::error(format!(
            "ERR the job exceeds {bytes_max} bytes, so its worker might fail to store it again: \
             keep its data under a key, and enqueue only that key"
        )));
    }
    Ok(())
}

/// Returns true for a job that was accepted before it grew, and for an element that is no job.
fn may_exceed_limit(element: &[u8], is_retry: impl Fn() -> bool) -> bool {
    if let Some(task) = Envelope::of_task(element) {
        return task.is_redelivered()
            || element.len() <= RETRIED_TASK_BYTES_MAX && (task.has_retries() || is_retry());
    }
    // Serde would also read the fields from an array.
    let is_object = element.trim_ascii_start().starts_with(b"{");
    !(is_object && serde_json::from_slice(element).is_ok_and(|job: SidekiqJob| job.is_new()))
        || is_retry()
}
