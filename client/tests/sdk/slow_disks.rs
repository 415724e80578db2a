//! Planned changes of chains that take long, as they do on slow disks.

use std::iter::repeat_n;
use std::time::Duration;

use catena_client::{MergeTimeout, Options};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::refusal_marks::mark_merging;
use catena_testkit::eventually;

use crate::fake::{Cluster, Fault};

#[tokio::test(flavor = "multi_thread")]
async fn only_a_merge_extends_the_timeout() {
    let cluster = Cluster::start(1, &[]);
    let options = Options {
        timeout: Duration::from_millis(500),
        ..Options::default()
    };
    let client = cluster.client(options).await;
    MergeTimeout::of(&client).set(Duration::from_secs(60));
    let not_ready = Refusal::new(Reason::NotReady, "on purpose");
    let merging = mark_merging(not_ready.clone());
    // The first put is refused while it opens its session.
    for (refusal, is_served) in [(&merging, true), (&merging, true), (&not_ready, false)] {
        // The backoffs after these refusals add up to more than the timeout.
        cluster.world().node(1).script = repeat_n(Fault::Refuse(refusal.clone()), 24).collect();
        let result = client.put("key", "value").await;
        assert_eq!(result.is_ok(), is_served, "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_without_a_session_waits_for_a_head_that_is_leaving() {
    let cluster = Cluster::start(3, &[]);
    let client = cluster.client(Options::single_command()).await;
    client.put("key", "old").await.expect("put");
    let writes = cluster.world().node(1).writes;
    cluster.world().pipe_delay = Duration::from_millis(1100);
    let moving = async {
        let has_write = async || cluster.world().node(1).writes > writes;
        eventually("the head has the write", has_write).await;
        cluster.world().reconfigure(1, &[2, 3]);
    };
    let (put, ()) = tokio::join!(client.put("key", "new"), moving);
    put.expect("the old head responds");
}
