//! The lead of a listener's writes over its feed. A write of single keys needs no index, so a bulk
//! load could outrun the feed until reads time out and the log no longer reaches back to it.

/// The lead is between one and two steps. It is far less than a node's log retains.
const STEP_BYTES: usize = 16 << 20;

/// Marks a revision after each step of written bytes.
#[derive(Debug, Default)]
pub(super) struct Lead {
    /// The bytes since `latest`.
    bytes: usize,
    latest: i64,
    previous: i64,
}

impl Lead {
    /// Returns the revision that the index must reach before the next write.
    pub(super) const fn required_revision(&self) -> i64 {
        self.previous
    }

    pub(super) const fn record(&mut self, revision: i64, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= STEP_BYTES {
            self.bytes = 0;
            self.previous = std::mem::replace(&mut self.latest, revision);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_lead_by_one_to_two_steps() {
        let mut lead = Lead::default();
        for revision in 1..100 {
            lead.record(revision, STEP_BYTES / 4);
            let ahead = revision - lead.required_revision();
            assert!(
                (revision.min(4)..8).contains(&ahead),
                "{ahead} at {revision}"
            );
        }
    }
}
