//! Subscribers of a listener whose shards never respond. The clock is paused.

use std::time::Duration;

use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::sleep;

use super::watches::State;
use super::*;
use crate::commit::Resources;
use crate::eval::driver::{show, unit};
use crate::eval::{self, Context, Rows, Void};
use crate::info::Listener;
use crate::memory::new_budget;
use crate::server::{Node, Phase};
use crate::{OpenAccess, connection};

/// Returns a client that has sent `PSUBSCRIBE *` and read the confirmation.
async fn subscribe_to_all() -> (Arc<Feed>, DuplexStream, watch::Sender<Phase>) {
    let store = Store::new(Box::new(|| Box::pin(std::future::pending())));
    let resources = Arc::new(Resources::new(
        store.clone(),
        |bytes| bytes,
        crate::Version::default(),
    ));
    let (feed, address) = (Arc::clone(&resources.feed), ([127, 0, 0, 1], 1).into());
    let node = Node {
        local: address,
        host: "127.0.0.1".into(),
        port: 1,
        version: crate::Version::default(),
        service_name: crate::ServiceName::default(),
        clients_max: 1,
        rejected: Arc::default(),
        resident_bytes: || None,
        scale_to_memory: |bytes| bytes,
        load: Arc::default(),
        disconnect: |_| false,
    };
    let listener = Arc::new(Listener::new(store.clone(), node));
    let ((mut client, socket), draining) = (duplex(1024), watch::Sender::default());
    let (socket, access) = (Box::new(socket), Box::new(OpenAccess(store)));
    tokio::spawn(connection::serve(
        socket,
        catena_shares::load::Remote {
            connection: 1,
            address,
        },
        access,
        resources,
        listener,
        draining.subscribe(),
    ));
    client.write_all(b"PSUBSCRIBE *\r\n").await.expect("open");
    let confirmation = b"*3\r\n$10\r\npsubscribe\r\n$1\r\n*\r\n:1\r\n";
    let mut reply = confirmation.map(|_| 0);
    client.read_exact(&mut reply).await.expect("a reply");
    assert_eq!(&reply, confirmation);
    (feed, client, draining)
}

#[tokio::test(start_paused = true)]
async fn a_sentinel_client_subscribes_during_an_outage_and_is_disconnected_after_it() {
    let began = Instant::now();
    let (feed, mut client, _draining) = subscribe_to_all().await;
    assert!(
        began.elapsed() < crate::limits::RETRY_TIMEOUT,
        "{:?}",
        began.elapsed()
    );
    let (minute, mut rest) = (Duration::from_secs(60), Vec::new());
    assert!(
        timeout(minute, client.read_to_end(&mut rest))
            .await
            .is_err()
    );
    feed.set_state(&Scope::Messages, State::Running);
    let ended = timeout(minute, client.read_to_end(&mut rest)).await;
    assert_eq!(ended.expect("the end").expect("no error"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_pattern_gets_its_watch_before_the_enabling_of_notifications_returns() {
    for delay_ms in [0, 300, 600, 900] {
        let (feed, _client, _draining) = subscribe_to_all().await;
        sleep(Duration::from_millis(delay_ms)).await;
        assert!(!feed.watches.lock().contains_key(&Scope::Keys));
        let flags = Flags::parse(b"KEA").expect("valid");
        feed.setting.adopt(flags, Instant::now());
        sleep(Duration::from_millis(500)).await;
        assert!(feed.watches.lock().contains_key(&Scope::Keys), "{delay_ms}");
    }
}

#[tokio::test]
async fn slow_patterns_hold_up_no_async_worker() {
    let feed = Feed::new(Store::new(Box::new(|| Box::pin(std::future::pending()))));
    let (mailbox, channel) = (Mailbox::new(&new_budget(|bytes| bytes)), "a".repeat(4000));
    let subject = Subject::Messages(Topic::Pattern);
    let pattern = |length: usize| format!("*{}", &channel[..length]);
    let enroll = |length| feed.enroll(subject, pattern(length).as_bytes(), &mailbox, None);
    let mut enrollments = Vec::from([500, 500, 501].map(enroll));
    let publish = |is_on_async_worker| {
        let context = Context {
            is_on_async_worker,
            audience: Some(feed.audience()),
            ..Context::default()
        };
        let units = [unit(&format!("PUBLISH {channel} text"))];
        eval::run(&units, &Rows::default(), context, None).map(|run| show(&run.replies[0]))
    };
    assert_eq!(
        [true, false].map(publish),
        [Err(Void::Heavy), Ok("3".into())]
    );

    let message = Delivery {
        channel: channel.clone().into(),
        payload: Bytes::new(),
        row: Bytes::new(),
        at: (ShardId::new(1), Seq::ZERO),
    };
    let mut delivery = Box::pin(feed.deliver(Topic::Channel, message));
    let count_mail = || std::iter::from_fn(|| mailbox.take_if(|_| true).expect("open")).count();
    assert!(delivery.as_mut().now_or_never().is_none());
    assert_eq!(count_mail(), 1);
    delivery.await;
    assert_eq!(count_mail(), 2);
    enrollments.pop();
    assert_eq!(publish(false), Ok("2".into()));
}
