//! The outcomes of writes that give up after an attempt without a response.

use std::time::Duration;

use catena_client::{Batch, Cause, Error, retry_for, settle_for};
use catena_proto::errors::{Reason, Refusal};

use crate::fake::{Cluster, Fault};
use crate::faults::{long_timeout, refuse, script, warm_client};

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_is_refused_after_a_lost_attempt_gets_a_definite_outcome() {
    let cluster = Cluster::start(1, &[]);
    let client = warm_client(&cluster, long_timeout()).await;
    let lost = || Fault::Refuse(Refusal::interrupted("the head has changed"));
    for reason in [Reason::ReadOnly, Reason::Invalid, Reason::CrossShard] {
        script(&cluster, [lost(), refuse(reason), refuse(Reason::NotReady)]);
        let error = client.increment("n", 1).await.expect_err("it is refused");
        assert!(!error.is_unknown(), "{error}");
        assert!(error.to_string().contains("on purpose"), "{error}");
    }
    // An attempt was executed, so the withdrawal gets its result.
    script(&cluster, [Fault::Break, refuse(Reason::ReadOnly)]);
    assert_eq!(client.increment("n", 1).await.expect("its result").value, 1);

    let unsettled = [Reason::ReadOnly, Reason::UnknownSession].map(refuse);
    script(&cluster, [lost()].into_iter().chain(unsettled));
    let error = client.increment("n", 1).await.expect_err("it is refused");
    assert!(
        matches!(error, Error::Unknown(Cause::ReadOnly(_))),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_patient_batch_gets_a_definite_outcome_after_its_timeout() {
    let cluster = Cluster::start(1, &[]);
    let client = warm_client(&cluster, long_timeout()).await;
    let batch = retry_for(Batch::new().increment("n", 1), Duration::from_millis(300));
    let patient = settle_for(batch.clone(), Duration::from_secs(60));
    script(&cluster, [Fault::Ignore]);
    assert!(
        client
            .batch(batch)
            .await
            .is_err_and(|error| error.is_unknown())
    );
    script(&cluster, [Fault::Ignore]);
    let error = client
        .batch(patient.clone())
        .await
        .expect_err("it is withdrawn");
    assert!(!error.is_unknown() && error.is_unavailable(), "{error}");
    script(&cluster, [Fault::Swallow]);
    client.batch(patient).await.expect("it was executed");
    assert_eq!(client.increment("n", 1).await.expect("increment").value, 2);
}
