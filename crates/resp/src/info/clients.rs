//! The open connections of a listener, for `CLIENT LIST`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The state of one connection. It is displayed as a line of `CLIENT LIST`.
#[derive(Debug)]
pub(crate) struct Description {
    pub(crate) id: u64,
    from: SocketAddr,
    local: SocketAddr,
    opened: Instant,
    /// `None` until the connection has authenticated.
    pub(crate) user: Option<String>,
    pub(crate) name: String,
    pub(crate) library_name: String,
    pub(crate) library_version: String,
    /// The last command, and the time of its arrival.
    pub(crate) command: (&'static str, Instant),
    pub(crate) database: u8,
    pub(crate) protocol: i64,
    pub(crate) is_in_multi: bool,
    pub(crate) channels: usize,
    pub(crate) patterns: usize,
}

impl Description {
    pub(crate) const fn is_subscribed(&self) -> bool {
        self.channels + self.patterns > 0
    }
}

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (flags, multi) = match (self.is_in_multi, self.is_subscribed()) {
            (true, _) => ("x", 0),
            (false, true) => ("P", -1),
            (false, false) => ("N", -1),
        };
        writeln!(
            f,
            "id={} addr={} laddr={} name={} age={} idle={} flags={flags} db={} sub={} psub={} \
             multi={multi} cmd={} user={} resp={} lib-name={} lib-ver={}",
            self.id,
            self.from,
            self.local,
            self.name,
            self.opened.elapsed().as_secs(),
            self.command.1.elapsed().as_secs(),
            self.database,
            self.channels,
            self.patterns,
            self.command.0,
            self.user.as_deref().unwrap_or("default"),
            self.protocol,
            self.library_name,
            self.library_version,
        )
    }
}

/// The descriptions of all open connections, by ID.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    open: Mutex<BTreeMap<u64, Arc<Mutex<Description>>>>,
    accepted: AtomicU64,
}

impl Clients {
    pub(crate) fn register(self: &Arc<Self>, from: SocketAddr, local: SocketAddr) -> Registration {
        let id = self.accepted.fetch_add(1, Ordering::Relaxed) + 1;
        let opened = Instant::now();
        let description = Arc::new(Mutex::new(Description {
            id,
            from,
            local,
            opened,
            user: None,
            name: String::new(),
            library_name: String::new(),
            library_version: String::new(),
            command: ("NULL", opened),
            database: 0,
            protocol: 2,
            is_in_multi: false,
            channels: 0,
            patterns: 0,
        }));
        self.open.lock().insert(id, Arc::clone(&description));
        Registration {
            id,
            description,
            clients: Arc::clone(self),
        }
    }

    pub(super) fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Returns a line for each connection that `is_listed` accepts.
    pub(crate) fn list(&self, is_listed: impl Fn(&Description) -> bool) -> String {
        // Connections can open and close while the lines are formatted.
        let open: Vec<_> = self.open.lock().values().cloned().collect();
        let open = open.iter().map(|description| description.lock());
        open.filter(|description| is_listed(description))
            .map(|description| description.to_string())
            .collect()
    }
}

/// A connection's entry in [`Clients`]. Dropping it removes the entry.
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) id: u64,
    description: Arc<Mutex<Description>>,
    clients: Arc<Clients>,
}

impl Registration {
    pub(crate) fn description(&self) -> MutexGuard<'_, Description> {
        self.description.lock()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.clients.open.lock().remove(&self.id);
    }
}
