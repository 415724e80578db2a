//! A copy by a standby: its follower is killed at random, and it is promoted at the end.

#![allow(clippy::disallowed_methods, reason = "runtime: pauses between kills")]

use std::time::Duration;

use catena_proto::rng::Rng;
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use super::Copies;
use super::methods::parse;
use super::program::NoCopy;

/// The followers of one standby, at most.
const FOLLOWERS_MAX: u64 = 4;
/// The life of a follower, at least and at most. Each waits 5 s for its silent predecessor.
const LIFE_MS: (u64, u64) = (4_000, 9_000);
/// The attempts to promote, one a second, while a load or an outage of the store lasts.
const PROMOTIONS_MAX: u32 = 20;

impl Copies<'_> {
    /// Makes the empty cluster at `endpoints` a standby, and promotes it. Returns the time of its cut.
    pub(super) async fn follow_and_promote(
        &self,
        endpoints: &str,
        rng: &mut Rng,
    ) -> Result<u64, NoCopy> {
        #[derive(Deserialize)]
        struct Promoted {
            cut_ms: u64,
        }
        let target = ["--endpoints", endpoints, "--output", "json"];
        let follow = [
            &["standby", "follow", &self.store, "--reload-after", "5s"],
            &target[..],
        ]
        .concat();
        for _ in 0..rng.below(FOLLOWERS_MAX) {
            let life = Duration::from_millis(LIFE_MS.0 + rng.below(LIFE_MS.1 - LIFE_MS.0));
            // A command that is dropped gets SIGKILL.
            if let Ok(ended) = timeout(life, self.program.run(&follow)).await {
                ended?;
            }
        }
        let promote = async {
            let (args, mut attempts) = ([&["standby", "promote"], &target[..]].concat(), 0);
            loop {
                sleep(Duration::from_secs(1)).await;
                attempts += 1;
                match self.program.run(&args).await {
                    Err(NoCopy::Failed(_)) if attempts < PROMOTIONS_MAX => {}
                    promoted => return promoted,
                }
            }
        };
        let (promoted, _) = tokio::try_join!(promote, self.program.run(&follow))?;
        Ok(parse::<Promoted>(&promoted)?.cut_ms)
    }
}
