//! The open connections of a listener, for `CLIENT LIST`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use catena_shares::load::Remote;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::commands::Topic;
use crate::feed::Mailbox;
use crate::reply::Reply;

/// The state of a connection's blocking command.
#[derive(Debug, PartialEq)]
pub(crate) enum Wait {
    None,
    Blocked,
    /// `CLIENT UNBLOCK` has asked for this reply.
    Unblocked(Reply),
}

/// The bytes that one connection has read from its socket, and written to it.
#[derive(Debug, Default)]
pub(crate) struct NetBytes {
    pub(crate) input: AtomicU64,
    pub(crate) output: AtomicU64,
}

/// The state of one connection. It is displayed as a line of `CLIENT LIST`.
#[derive(Debug)]
pub(crate) struct Description {
    pub(crate) id: u64,
    pub(crate) from: SocketAddr,
    pub(crate) local: SocketAddr,
    pub(crate) opened: Instant,
    /// `None` until the connection has authenticated.
    pub(crate) user: Option<String>,
    pub(crate) name: String,
    pub(crate) library_name: String,
    pub(crate) library_version: String,
    /// The last command, and the time of its arrival.
    pub(crate) command: (&'static str, Instant),
    /// The number of commands that were admitted.
    pub(crate) commands: u64,
    net_bytes: Arc<NetBytes>,
    pub(crate) database: u8,
    pub(crate) protocol: i64,
    pub(crate) is_in_multi: bool,
    /// The number of subscriptions of each topic.
    pub(crate) subscriptions: [usize; Topic::ALL.len()],
    /// The reply to `CLIENT GETREDIR`.
    pub(crate) redirect_id: i64,
    pub(crate) wait: Wait,
    pub(crate) mailbox: Arc<Mailbox>,
}

impl Description {
    pub(crate) fn is_subscribed(&self) -> bool {
        self.subscriptions.iter().any(|count| *count > 0)
    }

    fn flags(&self) -> String {
        let flags = [
            (self.is_subscribed(), 'P'),
            (self.is_in_multi, 'x'),
            (self.wait == Wait::Blocked, 'b'),
            (self.redirect_id >= 0, 't'),
        ];
        let flags = String::from_iter(
            flags
                .iter()
                .filter_map(|(is_set, letter)| is_set.then_some(letter)),
        );
        if flags.is_empty() { "N".into() } else { flags }
    }
}

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (flags, multi) = (self.flags(), if self.is_in_multi { 0 } else { -1 });
        let [channels, patterns, shard_channels] = self.subscriptions;
        writeln!(
            f,
            "id={} addr={} laddr={} name={} age={} idle={} flags={flags} db={} sub={channels} \
             psub={patterns} ssub={shard_channels} multi={multi} cmd={} user={} redir={} resp={} \
             lib-name={} lib-ver={} tot-net-in={} tot-net-out={} tot-cmds={}",
            self.id,
            self.from,
            self.local,
            self.name,
            self.opened.elapsed().as_secs(),
            self.command.1.elapsed().as_secs(),
            self.database,
            self.command.0,
            self.user.as_deref().unwrap_or("default"),
            self.redirect_id,
            self.protocol,
            self.library_name,
            self.library_version,
            self.net_bytes.input.load(Ordering::Relaxed),
            self.net_bytes.output.load(Ordering::Relaxed),
            self.commands,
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
    pub(crate) fn register(
        self: &Arc<Self>,
        from: Remote,
        local: SocketAddr,
        mailbox: &Arc<Mailbox>,
        net_bytes: &Arc<NetBytes>,
    ) -> Registration {
        self.accepted.fetch_add(1, Ordering::Relaxed);
        // `catena top` shows the same number.
        let (id, from) = (from.connection, from.address);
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
            commands: 0,
            net_bytes: Arc::clone(net_bytes),
            database: 0,
            protocol: 2,
            is_in_multi: false,
            subscriptions: Default::default(),
            redirect_id: -1,
            wait: Wait::None,
            mailbox: Arc::clone(mailbox),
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

    pub(crate) fn find(&self, id: i64) -> Option<Arc<Mutex<Description>>> {
        self.open.lock().get(&id.cast_unsigned()).cloned()
    }

    /// Returns the fields of `INFO` that count connections by their state.
    pub(super) fn state_fields(&self) -> String {
        let (mut blocked, mut tracking, mut subscribed) = (0, 0, 0);
        let open: Vec<_> = self.open.lock().values().cloned().collect();
        for description in open.iter().map(|description| description.lock()) {
            blocked += usize::from(description.wait == Wait::Blocked);
            tracking += usize::from(description.redirect_id >= 0);
            subscribed += usize::from(description.is_subscribed());
        }
        format!("blocked_clients:{blocked} tracking_clients:{tracking} pubsub_clients:{subscribed}")
    }

    /// Removes the connections that `is_meant` accepts, which must then close. Returns their IDs.
    pub(crate) fn remove(&self, is_meant: impl Fn(&Description) -> bool) -> Vec<u64> {
        let open: Vec<_> = self.open.lock().values().cloned().collect();
        let meant = open.iter().map(|it| it.lock()).filter(|it| is_meant(it));
        let mut ids = Vec::from_iter(meant.map(|description| description.id));
        let mut open = self.open.lock();
        ids.retain(|id| open.remove(id).is_some());
        ids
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
