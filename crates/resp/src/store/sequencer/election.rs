//! The choice of the sequencer, and a listener's connection to it.
//!
//! The sequencer is the listener whose record is in one internal row with a short TTL, so the choice
//! needs no master. Two sequencers at once, or none, only cause conflicts.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use catena_client::{Batch, BatchOutcome, Client, Error, Expect};
use futures::future::{Either, select};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::messages::{GREETING, Grant, Request};
use super::{MESSAGES_MAX, Route, Sequencer};
use crate::INTERNAL_PREFIX;
use crate::reply::{Protocol, Reply};
use crate::request::{Limits, Parser};

/// Interval at which the sequencer renews its row, and the other listeners read it.
const ELECTION_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a dead sequencer keeps its row.
const RECORD_TTL: Duration = Duration::from_secs(2);
/// Time after which a sequencer that does not read its connection is given up.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a record that no other process has, even at the same address.
pub(super) fn record_of(addr: &str) -> Bytes {
    format!("{addr} {}", crate::store::now_us()).into()
}

/// Follows the current sequencer, or becomes it, for as long as this node has contended rows.
pub(super) async fn run(sequencer: Arc<Sequencer>) {
    while sequencer.continues_election() {
        let Some(record) = elect(&sequencer).await else {
            sleep(ELECTION_INTERVAL).await;
            continue;
        };
        let term = async {
            sleep(ELECTION_INTERVAL).await;
            while sequencer.has_contention()
                && elect(&sequencer).await.is_none_or(|now| now == record)
            {
                sleep(ELECTION_INTERVAL).await;
            }
        };
        let following = async {
            if record == sequencer.record {
                sequencer.set_route(Some(Route::Local));
                return std::future::pending().await;
            }
            if let Err(why) = follow(&sequencer, &record).await {
                tracing::debug!(?record, %why, "no connection to the sequencer of contended keys");
            }
            sequencer.set_route(None);
            sleep(ELECTION_INTERVAL).await;
        };
        select(Box::pin(term), Box::pin(following)).await;
        sequencer.set_route(None);
    }
}

/// Returns the sequencer's record, after it has taken a vacant row or renewed its own.
async fn elect(sequencer: &Sequencer) -> Option<Bytes> {
    let elected = async {
        let client = sequencer.internal.client().await?;
        let row = Bytes::from(format!("{INTERNAL_PREFIX}sequencer"));
        let own = &sequencer.record;
        let expect = match client.get(row.clone()).await? {
            // A row without a TTL was written by hand, and would never be vacant.
            Some(found) if found.value != own && found.ttl.is_some() => {
                return Ok(Some(found.value));
            }
            Some(found) => Expect::Version(found.version),
            None => Expect::Absent,
        };
        if node_address(client, own).await.is_none() {
            return Ok(None);
        }
        let batch = Batch::new().read(row.clone()).expect(row.clone(), expect);
        let response = (client.batch(batch.put_with_ttl(row, own.clone(), RECORD_TTL))).await?;
        Ok::<_, Error>(match response.done {
            BatchOutcome::Written(_) => Some(own.clone()),
            _ => (response.rows.into_iter().flatten().flatten().next()).map(|row| row.value),
        })
    };
    Box::pin(elected).await.ok().flatten()
}

/// Returns the address in a record, if its host is that of a node. No other host is ever dialed.
async fn node_address<'a>(client: &Client, record: &'a [u8]) -> Option<&'a str> {
    fn host(addr: &str) -> Option<&str> {
        Some(addr.rsplit_once(':')?.0)
    }
    let (addr, _) = std::str::from_utf8(record).ok()?.split_once(' ')?;
    let wanted = Some(host(addr)?);
    let is_known = || client.nodes().iter().any(|node| host(&node.addr) == wanted);
    if !is_known() {
        client.learn_all_routes().await.ok()?;
    }
    is_known().then_some(addr)
}

/// Exchanges messages with the sequencer of `record` until the connection fails.
async fn follow(sequencer: &Sequencer, record: &Bytes) -> io::Result<()> {
    let client = (sequencer.internal.client().await).map_err(io::Error::other)?;
    let addr = node_address(client, record).await;
    let (Some(addr), Some(dialer)) = (addr, &sequencer.dialer) else {
        return Err(io::Error::other("its address is not that of a node"));
    };
    let mut socket = dialer.dial(addr).await?;
    let (sender, mut requests) = mpsc::channel::<Request>(MESSAGES_MAX);
    let (mut parser, mut input, mut output) = (Parser::default(), BytesMut::new(), BytesMut::new());
    Reply::Array(vec![Reply::text(GREETING), Reply::Bulk(record.clone())])
        .encode(Protocol::Resp2, &mut output);
    let unexpected = || io::Error::other("it refused this node, or sent an unknown message");
    loop {
        if !output.is_empty() {
            let written = async {
                socket.write_all_buf(&mut output).await?;
                socket.flush().await
            };
            timeout(WRITE_TIMEOUT, written).await??;
        }
        input.reserve(4 << 10);
        match select(pin!(requests.recv()), pin!(socket.read_buf(&mut input))).await {
            Either::Left((first, _)) => {
                if let Some(request) = first {
                    request.encode().encode(Protocol::Resp2, &mut output);
                }
            }
            Either::Right((read, _)) => {
                if read? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
        }
        while let Some(words) =
            (parser.next(&mut input, &Limits::AUTHENTICATED)).map_err(|_| unexpected())?
        {
            if words == [GREETING] {
                sequencer.set_route(Some(Route::Remote(sender.clone())));
            } else {
                let grant = Grant::decode(&words).ok_or_else(unexpected)?;
                sequencer.state.lock().deliver(super::LOCAL, grant);
            }
        }
    }
}
