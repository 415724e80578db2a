//! The operations of a client, and its connection, which each process makes when it needs one.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_client::{
    Batch, BatchOutcome, Cause, ClientBuilder, Consistency, Error, Expect, Options, ScanRange, Seq,
    Swap, WatchRange,
};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, Stream, StreamExt, stream};
use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::call::Call;
use crate::convert::{self, Data, Seconds, elapsed, exception, invalid};
use crate::driver::{Driver, Local};
use crate::lock::Lock;
use crate::pages::{self, Pages};
use crate::transaction;

/// The pause before a watch or an observer tries again, in case its attempts fail at once.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The requests that may wait for one node. It is the SDK's maximum, because programs commonly pass
/// a whole list of keys to `asyncio.gather`.
const IN_FLIGHT_MAX: usize = 1 << 16;

#[pyclass(frozen, weakref)]
pub(crate) struct Client {
    builder: ClientBuilder,
    is_blocking: bool,
    /// Locked only under the GIL, so never during a fork.
    state: Mutex<State>,
}

enum State {
    Unused,
    Open(Local<Connection>),
    Closed,
}

struct Connection {
    /// One attempt to connect, whose outcome all concurrent calls share.
    client: Shared<BoxFuture<'static, Result<catena_client::Client, Error>>>,
    driver: &'static Driver,
    has_closed_sessions: bool,
    /// Dropping it ends the waits that have no timeout.
    open: watch::Sender<()>,
}

impl Connection {
    fn new(driver: &'static Driver, builder: ClientBuilder) -> Self {
        let attempt = driver.runtime.spawn(builder.connect()).map(|joined| {
            joined.unwrap_or_else(|why| Err(Error::Failed(Cause::Internal(why.to_string()))))
        });
        let client = attempt.boxed().shared();
        // The outcome is recorded even if every caller cancels, so none gets an old error later.
        driver.runtime.spawn(client.clone());
        Self {
            client,
            driver,
            has_closed_sessions: false,
            open: watch::Sender::new(()),
        }
    }

    fn close_sessions(&mut self) -> Option<JoinHandle<()>> {
        let client = self.client.peek()?.clone().ok()?;
        let is_first = !std::mem::replace(&mut self.has_closed_sessions, true);
        is_first.then(|| self.driver.runtime.spawn(client.close()))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close_sessions();
    }
}

/// The state that an operation needs besides the SDK's client, to outlive its call.
struct Context {
    driver: &'static Driver,
    open: watch::Receiver<()>,
}

impl Context {
    /// Completes when the client is closed.
    fn closed(&self) -> impl Future<Output = ()> + use<> {
        let mut open = self.open.clone();
        async move { drop(open.changed().await) }
    }

    /// Returns a stream that ends only with the client. Python reads it again after an outage.
    fn follow<T>(&self, pages: impl Stream<Item = Result<T, Error>> + Send + 'static) -> Pages
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let pages = pages.then(async |page| {
            if page.as_ref().is_err_and(Error::is_retryable) {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            page
        });
        Pages::new(self.driver, pages.take_until(self.closed()))
    }
}

fn closed() -> Error {
    Error::Failed(Cause::Invalid("the client is closed".into()))
}

impl Client {
    /// Returns a call of `operation`. Connects first if this process has no connection.
    fn call<T, F>(
        &self,
        operation: impl FnOnce(catena_client::Client, Context) -> F + Send + 'static,
    ) -> PyResult<Call>
    where
        F: Future<Output = Result<T, Error>> + Send,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let (client, context) = self.with_connection(|connection| {
            let (driver, open) = (connection.driver, connection.open.subscribe());
            (connection.client.clone(), Context { driver, open })
        })?;
        let driver = context.driver;
        let result = async { operation(client.await?, context).await };
        Ok(Call::new(driver, result))
    }

    fn with_connection<T>(&self, apply: impl FnOnce(&Connection) -> T) -> PyResult<T> {
        let mut state = self.state.lock();
        let current = match &*state {
            State::Unused => None,
            State::Open(connection) => connection.get().ok(),
            State::Closed => return Err(exception(closed())),
        };
        if let Some(connection) = current
            && !matches!(connection.client.peek(), Some(Err(_)))
        {
            return Ok(apply(connection));
        }
        let driver = Driver::get(self.is_blocking)?;
        let connection = Connection::new(driver, self.builder.clone());
        let result = apply(&connection);
        *state = State::Open(Local::new(driver, connection));
        Ok(result)
    }
}

#[pymethods]
impl Client {
    /// `settings` has the keys of a profile, and `token`.
    #[new]
    fn new(
        mut settings: BTreeMap<String, String>,
        timeout: Seconds,
        connect_timeout: Seconds,
        is_blocking: bool,
    ) -> PyResult<Self> {
        if timeout.0.is_zero() || connect_timeout.0.is_zero() {
            return Err(invalid("a client's timeouts must be above 0"));
        }
        let mut take = |name| settings.remove(name);
        let list = take("endpoints").unwrap_or_default();
        let (endpoints, is_https) = crate::settings::parse_endpoints(&list)?;
        let mut builder = catena_client::Client::builder(endpoints).options(Options {
            timeout: timeout.0,
            connect_timeout: connect_timeout.0,
            in_flight_max: IN_FLIGHT_MAX,
            ..Options::default()
        });
        builder = match take("ca_file") {
            Some(path) => builder.ca_file(path),
            None if is_https => builder.system_roots(),
            None => builder,
        };
        builder = match (take("cert_file"), take("key_file")) {
            (Some(cert), key) => builder.certificate_files(&cert, key.as_ref().unwrap_or(&cert)),
            (None, Some(_)) => return Err(invalid("a key_file needs its cert_file")),
            (None, None) => builder,
        };
        builder = match (take("token"), take("token_file")) {
            (Some(_), Some(_)) => return Err(invalid("give a token or a token_file, not both")),
            (Some(token), None) => builder.token(token),
            (None, Some(path)) => builder.token_file(path),
            (None, None) => builder,
        };
        if let Some(name) = take("server_name") {
            builder = builder.server_name(name);
        }
        Ok(Self {
            builder,
            is_blocking,
            state: Mutex::new(State::Unused),
        })
    }

    fn connect(&self) -> PyResult<Call> {
        self.call(async |_, _| Ok(()))
    }

    /// Frees the sessions on the nodes, if there can be any. A later write opens a new one.
    fn close_sessions(&self) -> Option<Call> {
        let State::Open(connection) = &mut *self.state.lock() else {
            return None;
        };
        let task = connection.get_mut().ok()?.close_sessions()?;
        Some(Call::new(connection.driver, task.map(|_| Ok(()))))
    }

    fn close(&self) {
        *self.state.lock() = State::Closed;
    }

    fn get(
        &self,
        key: Data,
        #[pyo3(from_py_with = convert::consistency)] level: Consistency,
    ) -> PyResult<Call> {
        self.call(async move |client, _| {
            let found = client.get_with(key.0.clone(), level).await?;
            Ok(found.map(|found| convert::row(key.0, found)))
        })
    }

    fn get_many(
        &self,
        keys: Vec<Data>,
        #[pyo3(from_py_with = convert::consistency)] level: Consistency,
    ) -> PyResult<Call> {
        self.call(async move |client, _| client.get_many(keys, level).await.map(convert::values))
    }

    fn put(&self, key: Data, value: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        self.call(async move |client, _| {
            let written = match ttl {
                Some(ttl) => client.put_with_ttl(key, value, ttl.0).await?,
                None => client.put(key, value).await?,
            };
            Ok(written.version.get())
        })
    }

    fn compare_and_swap(
        &self,
        key: Data,
        #[pyo3(from_py_with = convert::expect)] expected: Expect,
        value: Data,
        ttl: Option<Seconds>,
    ) -> PyResult<Call> {
        self.call(async move |client, _| {
            let swap = match ttl {
                Some(Seconds(ttl)) => {
                    let swap = client.compare_and_swap_with_ttl(key, expected, value, ttl);
                    swap.await?
                }
                None => client.compare_and_swap(key, expected, value).await?,
            };
            Ok(match swap {
                Swap::Swapped(written) => Some(written.version.get()),
                Swap::Mismatch { .. } => None,
            })
        })
    }

    fn delete(&self, key: Data) -> PyResult<Call> {
        self.call(async |client, _| Ok(client.delete(key).await?.existed))
    }

    fn increment(&self, key: Data, by: i64) -> PyResult<Call> {
        self.call(async move |client, _| Ok(client.increment(key, by).await?.value))
    }

    fn append(&self, key: Data, suffix: Data) -> PyResult<Call> {
        self.call(async |client, _| Ok(client.append(key, suffix).await?.version.get()))
    }

    fn set_ttl(&self, key: Data, ttl: Option<Seconds>) -> PyResult<Call> {
        let ttl = ttl.map(|ttl| ttl.0);
        self.call(async move |client, _| Ok(client.set_ttl(key, ttl).await?.is_some()))
    }

    fn delete_range(
        &self,
        #[pyo3(from_py_with = convert::range)] range: ScanRange,
    ) -> PyResult<Call> {
        self.call(async |client, _| client.delete_range(range).await)
    }

    /// Returns the index of a failed condition, the version, and the values that were read.
    fn batch(&self, #[pyo3(from_py_with = convert::batch)] batch: Batch) -> PyResult<Call> {
        self.call(async |client, _| {
            let response = client.batch(batch).await?;
            let (failed, written) = match response.done {
                BatchOutcome::Written(written) => (None, Some(written)),
                BatchOutcome::Otherwise {
                    written, condition, ..
                } => (Some(condition), Some(written)),
                BatchOutcome::Mismatch { condition, .. } => (Some(condition), None),
            };
            let version = written.map(|written| written.version.get());
            Ok((failed, version, response.rows.map(convert::values)))
        })
    }

    /// Returns the stream of the transaction's runs.
    fn transact(&self) -> PyResult<Call> {
        self.call(async |client, Context { driver, .. }| {
            Ok(Pages::new(driver, transaction::runs(driver, client)))
        })
    }

    fn scan(
        &self,
        #[pyo3(from_py_with = convert::range)] mut range: ScanRange,
        keys_only: bool,
        #[pyo3(from_py_with = convert::consistency)] level: Consistency,
        is_snapshot: bool,
    ) -> PyResult<Call> {
        (range.keys_only, range.consistency) = (keys_only, level);
        self.call(async move |client, context| {
            let pages = if is_snapshot {
                stream::unfold(client.scan_consistent(range), async |mut scan| {
                    Some((scan.next_page().await.transpose()?, scan))
                })
                .boxed()
            } else {
                stream::unfold(client.scan(range), async |mut scan| {
                    Some((scan.next_page().await.transpose()?, scan))
                })
                .boxed()
            };
            let pages = pages.map(|page| page.map(convert::scanned));
            Ok(Pages::new(context.driver, pages))
        })
    }

    /// Returns the pages of a watch that has begun, and its first token.
    fn watch(
        &self,
        key: Option<Data>,
        #[pyo3(from_py_with = convert::range)] range: ScanRange,
        after: Option<u64>,
        resume: Option<&str>,
        previous: bool,
    ) -> PyResult<Call> {
        let between = || WatchRange::between(range.start, range.end);
        let mut range = key.map_or_else(between, WatchRange::key);
        if let Some(version) = after {
            range = range.after(Seq::new(version));
        }
        if let Some(token) = resume {
            range = range.resume(token).map_err(exception)?;
        }
        if previous {
            range = range.with_previous();
        }
        self.call(async |client, context| {
            let watch = client.watch(range).await?;
            let token = watch.token();
            Ok((context.follow(pages::of_watch(watch)), token))
        })
    }

    /// Returns the lock, or `None` after the timeout.
    fn acquire(
        &self,
        name: Data,
        value: Data,
        ttl: Seconds,
        timeout: Option<Seconds>,
    ) -> PyResult<Call> {
        self.call(async move |client, context| {
            let request = client.lock(name).value(value).ttl(ttl.0);
            tokio::select! {
                biased;
                () = context.closed() => Err(closed()),
                lock = request.acquire_until(elapsed(timeout)) => {
                    Ok(lock?.map(|lock| Lock::new(context.driver, lock)))
                }
            }
        })
    }

    fn leader(&self, name: Data) -> PyResult<Call> {
        self.call(async |client, _| client.election(name).leader().await.map(pages::leader))
    }

    fn observe(&self, name: Data) -> PyResult<Call> {
        self.call(async |client, context| {
            let leaders = stream::unfold(client.election(name).observe(), async |mut observer| {
                let page = observer.next().await.map(|holder| [pages::leader(holder)]);
                Some((page, observer))
            });
            Ok(context.follow(leaders))
        })
    }
}
