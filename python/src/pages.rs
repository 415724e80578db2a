//! The streams of scans, watches, observers and transactions.

use std::sync::Arc;

use bytes::Bytes;
use catena_client::{Error, Holder, KeyChange, Previous, Watch, WatchEvent};
use futures::stream::{self, AbortHandle, BoxStream};
use futures::{FutureExt, Stream, StreamExt};
use pyo3::prelude::*;
use tokio::sync::Mutex;

use crate::call::{Call, Output, output};
use crate::convert::{Seconds, elapsed};
use crate::driver::{Driver, Local};

/// A stream that continues after an error. It keeps the request for its next page when a wait is
/// canceled, so no page is lost.
#[pyclass(frozen)]
pub(crate) struct Pages(Local<(Arc<Mutex<BoxStream<'static, Output>>>, AbortHandle)>);

impl Pages {
    pub(crate) fn new<T>(
        driver: &'static Driver,
        pages: impl Stream<Item = Result<T, Error>> + Send + 'static,
    ) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let (pages, abort) = stream::abortable(pages.map(output).fuse());
        let pages = Arc::new(Mutex::new(pages.boxed()));
        Self(Local::new(driver, (pages, abort)))
    }
}

#[pymethods]
impl Pages {
    /// Returns the next page, `None` at the end, or `False` after the timeout.
    fn next(&self, timeout: Option<Seconds>) -> PyResult<Call> {
        let pages = Arc::clone(&self.0.get()?.0);
        let next = async move {
            let mut pages = pages.lock().await;
            let page = pages.next().await;
            page.unwrap_or_else(|| {
                *pages = stream::empty().boxed();
                output(Ok(None::<bool>))
            })
        };
        let next = async {
            tokio::select! {
                biased;
                page = next => page,
                () = elapsed(timeout) => output(Ok(false)),
            }
        };
        Ok(Call::of_output(self.0.driver, next.boxed()))
    }

    /// Ends the stream, also for a call that is waiting, which then drops it.
    fn close(&self) {
        if let Ok((pages, abort)) = self.0.get() {
            abort.abort();
            if let Ok(mut pages) = pages.try_lock() {
                *pages = stream::empty().boxed();
            }
        }
    }
}

/// The fields of a `catena.Event`: kind, key, value, version, previous value, and whether that is
/// known.
type Event = (&'static str, Bytes, Bytes, u64, Option<Bytes>, bool);

/// An item of a watch's page, with the token to resume from once it has been consumed. The last
/// event of each `seq` has a token, and a page without events has only that.
type Watched = (Option<Event>, Option<String>);

pub(crate) fn of_watch(watch: Watch) -> impl Stream<Item = Result<Vec<Watched>, Error>> {
    stream::unfold(watch, |mut watch| async move {
        let page = watch.next().await.map(|events| {
            let (mut events, mut page) = (events.into_iter().peekable(), Vec::new());
            while let Some(change) = events.next() {
                let token = match events.peek() {
                    Some(next) if next.seq == change.seq => None,
                    Some(_) => Some(watch.token_after(&change)),
                    None => Some(watch.token()),
                };
                page.push((Some(event(change)), token));
            }
            if page.is_empty() {
                page.push((None, Some(watch.token())));
            }
            page
        });
        Some((page, watch))
    })
}

fn event(event: WatchEvent) -> Event {
    let (kind, value) = match event.now {
        KeyChange::Put(value) => ("put", value),
        KeyChange::Longer { suffix, .. } => ("append", suffix),
        KeyChange::Deleted => ("delete", Bytes::new()),
        KeyChange::Expired => ("expire", Bytes::new()),
    };
    let (previous, is_known) = match event.previous {
        Some(Previous::Known(row)) => (row.map(|row| row.value), true),
        Some(Previous::Lost) | None => (None, false),
    };
    (kind, event.key, value, event.seq.get(), previous, is_known)
}

/// Returns the fields of a `catena.Leader`.
pub(crate) fn leader(holder: Option<Holder>) -> Option<(Bytes, u64, String)> {
    holder.map(|holder| (holder.value, holder.token, holder.owner))
}
