//! The commands that run outside transactions: those of the connection, scans, and `CONFIG`, which
//! reads and changes the quota of the selected database, and notifications.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::node_quotas::PrefixStatus;
use catena_proto::quota::QuotaChange;
use tokio::time::Instant;

use super::{Connection, sentinel};
use crate::commands::config::{Config, Maxmemory, MaxmemoryChange};
use crate::commands::numbers::{integer, parse_integer};
use crate::commands::{
    Flush, Handler, Lister, Local, Outcome, Spec, config, introspection, not_atomic, quoted,
    syntax_error, word,
};
use crate::commit::Kind;
use crate::eval::Query;
use crate::info::load::slowlog;
use crate::info::{DATABASE_ROWS, Viewer};
use crate::keyspace::Database;
use crate::reply::{Protocol, Reply};

/// Returns true if `options` are those of a flush. It is always synchronous.
pub(super) fn is_flush_mode(options: &[Bytes]) -> bool {
    match options {
        [] => true,
        [mode] => matches!(word(mode).as_str(), "sync" | "async"),
        _ => false,
    }
}

fn parse_protocol(version: &[u8]) -> Result<Protocol, Reply> {
    match parse_integer(version) {
        Some(2) => Ok(Protocol::Resp2),
        Some(3) => Ok(Protocol::Resp3),
        Some(_) => Err(Reply::error("NOPROTO unsupported protocol version")),
        None => Err(Reply::error(
            "ERR Protocol version is not an integer or out of range",
        )),
    }
}

impl Connection {
    pub(super) async fn run_local(&mut self, spec: &Spec, args: &[Bytes]) -> Outcome {
        let local = match spec.handler {
            Handler::Local(local) => local,
            Handler::List(lister) => return self.list(lister, args).await,
            Handler::Flush(flush) => return self.flush(flush, args).await,
            _ => return Err(not_atomic(spec)),
        };
        match local {
            Local::Auth => match &args[1..] {
                [password] => self.authenticate(None, password).await,
                [user, password] => self.authenticate(Some(user), password).await,
                _ => Err(syntax_error()),
            },
            Local::Client => self.client(args).await,
            Local::Command => introspection::command(args),
            Local::Config => Box::pin(self.config(args)).await,
            Local::Function => introspection::function(args),
            Local::Hello => self.hello(&args[1..]).await,
            Local::Info => {
                let viewer = Viewer {
                    executor: self.executor()?.clone(),
                    readable: self.access.readable(&DATABASE_ROWS),
                    is_monitor: self.access.is_monitor(),
                    quota: self.visible_quota(),
                };
                Ok(Box::pin(self.listener.info(&args[1..], viewer)).await)
            }
            Local::Latency => introspection::latency(args),
            Local::PubSub => Box::pin(self.pubsub(args)).await,
            Local::Role => Ok(sentinel::role()),
            Local::Script => self.script(args).await,
            Local::Select => {
                self.session.database = Database::new(integer(&args[1])?)?;
                Ok(Reply::OK)
            }
            Local::Sentinel => Box::pin(self.sentinel(args)).await,
            Local::SlowLog => slowlog(args, &self.resources.load, &*self.access),
            Local::Subscribe(_) | Local::Unsubscribe(_) => {
                Err(Reply::error("ERR Command not allowed inside a transaction"))
            }
            Local::Unwatch => {
                self.multi.reset();
                Ok(Reply::OK)
            }
            Local::Wait => self.wait(args).await,
        }
    }

    async fn client(&mut self, args: &[Bytes]) -> Outcome {
        match (word(&args[1]).as_str(), &args[2..]) {
            ("tracking", [state, options @ ..]) => {
                Box::pin(self.set_tracking(state, options)).await
            }
            ("trackinginfo", []) => Ok(self.tracking_info()),
            ("getredir", []) => Ok(Reply::Integer(self.session.redirect_id())),
            ("kill", filters @ [_, ..]) => self.kill(filters),
            ("unblock", [id] | [id, _]) => self.unblock(id, args.get(3)),
            _ => {
                self.session.publish(self.multi.is_open());
                let clients = &self.listener.clients;
                self.session.client(args, clients, self.access.is_monitor())
            }
        }
    }

    pub(super) fn query(
        &self,
        lister: Lister,
        args: &[Bytes],
        database: Database,
    ) -> Result<Query, Reply> {
        let readable = self.access.readable(&database.range(b""));
        Query::parse(lister, args, database, &readable)
    }

    async fn list(&mut self, lister: Lister, args: &[Bytes]) -> Outcome {
        let (executor, database) = (self.executor()?.clone(), self.session.database);
        let query = self.query(lister, args, database)?;
        let scan = async { query.reply(&executor.list(&query).await?) };
        let kind = match lister {
            Lister::Scan => Kind::Scan,
            Lister::Keys | Lister::DbSize => Kind::Pass,
        };
        self.pipeline
            .scan(&executor, kind, (database, args), scan)
            .await
    }

    async fn flush(&mut self, flush: Flush, args: &[Bytes]) -> Outcome {
        let (executor, database) = (self.executor()?.clone(), self.session.database);
        let flushed: Vec<_> = match flush {
            _ if !is_flush_mode(&args[1..]) => return Err(syntax_error()),
            Flush::Database => vec![database.range(b"")],
            Flush::All => Database::all()
                .map(|database| database.range(b""))
                .collect(),
        };
        // A flush takes many batches, so a refusal by the nodes could leave it half done.
        flushed
            .iter()
            .try_for_each(|range| self.access.check_delete(range))?;
        self.pipeline
            .scan(
                &executor,
                Kind::Pass,
                (database, args),
                executor.flush(flushed),
            )
            .await
    }

    async fn authenticate(&mut self, user: Option<&[u8]>, password: &[u8]) -> Outcome {
        let token = self.access.exchange_password(user, password).await?;
        let password = token.as_ref().map_or(password, String::as_bytes);
        self.access.authenticate(user, password)?;
        self.authorize();
        self.publish_user();
        Ok(Reply::OK)
    }

    async fn hello(&mut self, args: &[Bytes]) -> Outcome {
        let protocol = match args.first() {
            Some(version) => parse_protocol(version)?,
            None => self.session.protocol,
        };
        let (mut options, mut name) = (args.get(1..).unwrap_or_default(), None);
        while let [option, rest @ ..] = options {
            options = match (word(option).as_str(), rest) {
                ("auth", [user, password, rest @ ..]) => {
                    self.authenticate(Some(user), password).await?;
                    rest
                }
                ("setname", [new, rest @ ..]) => {
                    name = Some(new);
                    rest
                }
                _ => {
                    let why = format!("ERR Syntax error in HELLO option '{}'", quoted(option));
                    return Err(Reply::error(why));
                }
            };
        }
        self.executor()?;
        name.map(|name| self.session.set_name(name)).transpose()?;
        // This comes last, because a client whose `HELLO` fails continues in its old protocol.
        self.session.protocol = protocol;
        Ok(self.session.greeting(self.listener.node.version))
    }

    /// Returns the number of other members, all of which have every acknowledged write.
    async fn wait(&mut self, args: &[Bytes]) -> Outcome {
        integer(&args[1])?;
        match parse_integer(&args[2]) {
            None => Err(Reply::error(
                "ERR timeout is not an integer or out of range",
            )),
            Some(..0) => Err(Reply::error("ERR timeout is negative")),
            Some(_) => {
                self.executor()?
                    .clone()
                    .replicas(self.session.database)
                    .await
            }
        }
    }
}

impl Connection {
    pub(super) async fn config(&mut self, args: &[Bytes]) -> Outcome {
        let (parsed, feed) = (config::parse(args)?, Arc::clone(&self.resources.feed));
        feed.refresh_setting(Instant::now()).await;
        let (change, notifications) = match parsed {
            Config::Get { patterns } => {
                let visible = Maxmemory::of(self.visible_quota().as_ref());
                return Ok(config::get(patterns, visible, feed.flags()));
            }
            Config::Set(change, notifications) => (change, notifications),
        };
        if change != MaxmemoryChange::default() {
            self.set_maxmemory(change).await?;
        }
        match notifications {
            Some(flags) if self.access.is_admin() => {
                self.executor()?;
                let changed = feed.set_flags(flags).await;
                changed.map_err(|error| self.resources.error_reply(error))?;
                Ok(Reply::OK)
            }
            Some(flags) if flags != feed.flags() => Err(Reply::error(
                "NOPERM only an admin may change notify-keyspace-events, which holds for all users",
            )),
            _ => Ok(Reply::OK),
        }
    }

    async fn set_maxmemory(&mut self, change: MaxmemoryChange) -> Outcome {
        match self.listener.database_quotas.get() {
            Some(quotas) if self.access.is_admin() => {
                // The credentials may have been revoked while earlier commands ran.
                self.executor()?;
                let change = QuotaChange::Prefix {
                    prefix: self.session.database.prefix().into(),
                    bytes: change.bytes,
                    policy: change.policy,
                };
                let actor = self.access.script_owner().unwrap_or_default();
                quotas.change(change, actor).await?;
                Ok(Reply::OK)
            }
            // As with any other setting, every user may confirm the current value.
            _ if Maxmemory::of(self.quota().as_ref()).has(change) => Ok(Reply::OK),
            Some(_) => Err(Reply::error(
                "NOPERM only an admin may change maxmemory or its policy, which set the quota of \
                 the database",
            )),
            None => Err(Reply::error(
                "ERR CONFIG SET failed - this listener runs outside a node: use `catena quota set`",
            )),
        }
    }

    /// Returns the quota of the selected database, for a monitor or a reader of its keys.
    pub(super) fn visible_quota(&self) -> Option<PrefixStatus> {
        let rows = self.session.database.range(b"");
        let may_see = self.access.is_monitor() || !self.access.readable(&rows).is_empty();
        self.quota().filter(|_| may_see)
    }

    fn quota(&self) -> Option<PrefixStatus> {
        let quotas = self.listener.database_quotas.get()?;
        quotas.status(self.session.database.prefix())
    }
}
