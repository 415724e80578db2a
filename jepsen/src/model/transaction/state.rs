//! The states and steps of the transaction model.

use std::fmt;

/// A set of keys, as bits.
pub(super) type Keys = u8;
pub(super) const A: Keys = 1;
pub(super) const B: Keys = 2;
pub(super) const C: Keys = 4;
/// The value of each key.
pub(super) type Values = [u8; 3];

/// The shard that is split, and the one that it creates.
pub(super) const PARENT: u8 = 1;
pub(super) const CHILD: u8 = 2;
/// The index in [`State::heads`] of the head that a failover has deposed.
pub(super) const DEPOSED: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Reads `keys`, and writes those that are in `writes`.
    Txn {
        home: Keys,
        keys: Keys,
        writes: Keys,
    },
    Put(Keys),
    /// A get of one key, or a page with several.
    Read(Keys),
}

/// The ID of an attempt (T2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id {
    pub(super) request: u8,
    pub(super) attempt: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Lock {
    pub(super) id: Id,
    pub(super) keys: Keys,
    pub(super) exclusive: Keys,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Record {
    Put {
        request: u8,
        key: Keys,
    },
    /// `vote` is sent after the commit, unless the head has changed.
    Prepare {
        lock: Lock,
        vote: Option<(Keys, Values)>,
    },
    Decide {
        id: Id,
        read: Values,
    },
    /// The outcome of a transaction without effects, and whether its reads held at the append.
    Result {
        id: Id,
        is_current: bool,
    },
    Resolve {
        id: Id,
        is_committed: bool,
    },
    /// The empty record after whose commit an attempt's outcome is reported (T8).
    Status(Id),
    Forget(Id),
    Empty,
    Split,
}

/// The state that a shard's records produce (T10).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Tables {
    pub(super) keys: Keys,
    pub(super) rows: Values,
    pub(super) locks: Vec<Lock>,
    pub(super) decisions: Vec<Id>,
    /// The requests whose session has a result, as bits.
    pub(super) decided: u8,
}

/// An attempt in its coordinator's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Attempt {
    pub(super) id: Id,
    /// The keys for which a prepare was sent, and those that have voted.
    pub(super) requested: Keys,
    pub(super) voted: Keys,
    pub(super) read: Values,
    /// Only a mutation keeps an attempt that is not active.
    pub(super) is_active: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Head {
    pub(super) committed: Tables,
    pub(super) uncommitted: Vec<Record>,
    pub(super) attempts: Vec<Attempt>,
    /// The keys that have acknowledged each decision (T9).
    pub(super) acknowledged: Vec<(Id, Keys)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Message {
    Prepare {
        id: Id,
        keys: Keys,
    },
    Vote {
        id: Id,
        keys: Keys,
        read: Values,
    },
    /// An attempt's outcome, which stays in the network while its decision exists, and may arrive
    /// any number of times.
    Outcome {
        id: Id,
        is_committed: bool,
    },
}

/// A get or page that has arrived at a member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Reader {
    pub(super) head: u8,
    /// The exclusive locks that it has found.
    pub(super) awaited: Vec<Id>,
    /// The index in [`State::history`] of the state at its start.
    pub(super) since: u8,
}

/// The progress of the recovery of shard 0 (T14).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Recovery {
    NotBegun,
    /// The shard is blocked, and the search has found that these attempts have committed.
    Completing(Vec<Id>),
    Done,
}

/// A state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The heads of the three shards, and the deposed one. One without keys does not exist.
    pub(super) heads: [Head; 4],
    /// The shard whose deposed head still has its lease.
    pub(super) old_lease: Option<u8>,
    pub(super) has_failed_over: bool,
    pub(super) has_split: bool,
    pub(super) recovery: Recovery,
    /// The keys whose writes the recovery may lose. Only the properties read it.
    pub(super) lost: Keys,
    pub(super) network: Vec<Message>,
    /// The number of times that each request has been started.
    pub(super) starts: [u8; 3],
    pub(super) reader: Option<Reader>,
    /// The states of a serial store that executes each request when its record commits. Only the
    /// properties read it.
    pub(super) history: Vec<Values>,
    pub(super) executed: u8,
    pub(super) is_executed_twice: bool,
    pub(super) is_read_wrong: bool,
}

/// A step of the model. `head` is a shard, or 3 for the deposed head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "`Display` describes each step")]
pub enum Step {
    Start {
        request: u8,
        head: u8,
    },
    SendPrepare {
        id: Id,
        head: u8,
        keys: u8,
    },
    Prepare {
        id: Id,
        keys: u8,
    },
    Vote {
        id: Id,
        keys: u8,
    },
    Decide {
        id: Id,
        head: u8,
    },
    Abort {
        id: Id,
        head: u8,
    },
    Ask {
        id: Id,
        head: u8,
    },
    Resolve {
        id: Id,
        head: u8,
        is_committed: bool,
    },
    Acknowledge {
        id: Id,
        head: u8,
    },
    Forget {
        id: Id,
        head: u8,
    },
    Commit {
        head: u8,
    },
    FinishRead,
    FailOver {
        shard: u8,
        kept: u8,
    },
    EndLease,
    Split,
    Search {
        reads_home: bool,
    },
    Recover {
        keeps_log: bool,
    },
}

impl Step {
    /// Returns true if the cluster takes this step by itself, sooner or later.
    pub(super) const fn is_fair(self) -> bool {
        !matches!(
            self,
            Self::Start { .. } | Self::FailOver { .. } | Self::Split | Self::Search { .. }
        )
    }
}

/// Returns `into` with the values of `keys` taken from `from`.
pub(super) fn merged(into: Values, from: Values, keys: Keys) -> Values {
    std::array::from_fn(|key| {
        if keys & 1 << key == 0 {
            into[key]
        } else {
            from[key]
        }
    })
}

/// Returns the values of `keys`, and zero for the others.
pub(super) fn only(values: Values, keys: Keys) -> Values {
    merged([0; 3], values, keys)
}

/// Adds to a sorted set.
pub(super) fn insert<T: Ord>(set: &mut Vec<T>, item: T) {
    if let Err(at) = set.binary_search(&item) {
        set.insert(at, item);
    }
}

impl Tables {
    pub(super) fn apply(&mut self, record: Record) {
        match record {
            Record::Put { request, key } => self.rows = merged(self.rows, [request + 1; 3], key),
            Record::Prepare { lock, .. } => insert(&mut self.locks, lock),
            Record::Decide { id, .. } => {
                insert(&mut self.decisions, id);
                self.decided |= 1 << id.request;
            }
            Record::Resolve { id, is_committed } => {
                for lock in self.locks.extract_if(.., |lock| lock.id == id) {
                    if is_committed {
                        self.rows = merged(self.rows, [id.request + 1; 3], lock.exclusive);
                    }
                }
            }
            Record::Result { id, .. } => self.decided |= 1 << id.request,
            Record::Forget(id) => self.decisions.retain(|decision| *decision != id),
            Record::Status(_) | Record::Empty => {}
            Record::Split => self.keep(!C),
        }
    }

    /// Gives up all keys but these, with their locks.
    pub(super) fn keep(&mut self, keys: Keys) {
        self.keys &= keys;
        self.locks.retain_mut(|lock| {
            lock.keys &= keys;
            lock.exclusive &= keys;
            lock.keys != 0
        });
    }
}

impl Head {
    /// Returns the tables with the uncommitted records.
    pub(super) fn latest(&self) -> Tables {
        let mut tables = self.committed.clone();
        self.uncommitted
            .iter()
            .for_each(|record| tables.apply(*record));
        tables
    }

    /// Returns the keys that the head serves. A split takes them from its append on.
    pub(super) fn keys(&self) -> Keys {
        let is_splitting = self.uncommitted.contains(&Record::Split);
        self.committed.keys & if is_splitting { !C } else { !0 }
    }

    /// Returns the locks, each from the append of its prepare until the commit of its resolve (T11).
    pub(super) fn locks(&self) -> impl Iterator<Item = Lock> {
        let appended = self.uncommitted.iter().filter_map(|record| match record {
            Record::Prepare { lock, .. } => Some(*lock),
            _ => None,
        });
        self.committed.locks.iter().copied().chain(appended)
    }
}

impl State {
    pub(super) fn initial() -> Self {
        let head = |keys| {
            let mut head = Head::default();
            head.committed.keys = keys;
            head
        };
        Self {
            heads: [A, B | C, 0, 0].map(head),
            old_lease: None,
            has_failed_over: false,
            has_split: false,
            recovery: Recovery::NotBegun,
            lost: 0,
            network: Vec::new(),
            starts: [0; 3],
            reader: None,
            history: vec![[0; 3]],
            executed: 0,
            is_executed_twice: false,
            is_read_wrong: false,
        }
    }

    pub(super) fn head(&self, head: u8) -> &Head {
        &self.heads[usize::from(head)]
    }

    pub(super) fn head_mut(&mut self, head: u8) -> &mut Head {
        &mut self.heads[usize::from(head)]
    }

    /// Returns the shard that serves all of `keys`.
    pub(super) fn owner(&self, keys: Keys) -> Option<u8> {
        (0..DEPOSED).find(|shard| self.head(*shard).keys() & keys == keys)
    }

    /// Returns true if a head may read. A new one waits for the old lease, as it does for a commit.
    pub(super) fn has_lease(&self, head: u8) -> bool {
        match head {
            DEPOSED => self.old_lease.is_some(),
            shard => self.old_lease != Some(shard),
        }
    }

    pub(super) fn serial(&self) -> Values {
        self.history.last().copied().unwrap_or_default()
    }

    /// Executes a request in the serial store.
    pub(super) fn execute(&mut self, request: u8, writes: Keys) {
        self.is_executed_twice |= self.executed & 1 << request != 0;
        self.executed |= 1 << request;
        if writes != 0 {
            self.history
                .push(merged(self.serial(), [request + 1; 3], writes));
        }
    }

    /// Checks that `keys` had these values at some time from the state `since` on.
    pub(super) fn check_read(&mut self, keys: Keys, read: Values, since: usize) {
        let mut states = self.history[since..].iter();
        self.is_read_wrong |= !states.any(|state| only(*state, keys) == only(read, keys));
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "attempt {}.{}", self.request + 1, self.attempt + 1)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = |head: u8| match head {
            DEPOSED => "the deposed head".to_owned(),
            shard => format!("shard {shard}"),
        };
        let names = |keys: Keys| {
            let all = [(A, 'a'), (B, 'b'), (C, 'c')].into_iter();
            String::from_iter(all.filter(|(key, _)| keys & key != 0).map(|(_, name)| name))
        };
        match *self {
            Self::Start { request, head } => {
                write!(f, "request {} reaches {}", request + 1, at(head))
            }
            Self::SendPrepare { id, keys, .. } => {
                write!(f, "{id} requests the locks of {}", names(keys))
            }
            Self::Prepare { id, keys } => {
                write!(f, "the owner of {} logs the prepare of {id}", names(keys))
            }
            Self::Vote { id, keys } => write!(f, "{id} receives the vote of {}", names(keys)),
            Self::Decide { id, head } => write!(f, "{} decides {id}", at(head)),
            Self::Abort { id, head } => write!(f, "{} deactivates {id}", at(head)),
            Self::Ask { id, head } => write!(f, "{} is asked about {id}", at(head)),
            Self::Resolve {
                id,
                head,
                is_committed,
            } => {
                let verb = if is_committed { "applies" } else { "releases" };
                write!(f, "{} {verb} {id}", at(head))
            }
            Self::Acknowledge { id, head } => write!(f, "{} acknowledges {id}", at(head)),
            Self::Forget { id, head } => write!(f, "{} removes the decision of {id}", at(head)),
            Self::Commit { head } => write!(f, "{} commits a record", at(head)),
            Self::FinishRead => f.write_str("the read returns"),
            Self::FailOver { shard, kept } => {
                write!(
                    f,
                    "shard {shard} gets a new head, with {kept} uncommitted records"
                )
            }
            Self::EndLease => f.write_str("the lease of the deposed head ends"),
            Self::Split => f.write_str("shard 1 logs its split"),
            Self::Search { reads_home } => {
                let logs = if reads_home { "all" } else { "the other" };
                write!(f, "shard 0 is blocked, and the CLI searches {logs} logs")
            }
            Self::Recover { keeps_log } => {
                let log = if keeps_log { "with" } else { "without" };
                write!(f, "shard 0 is recovered {log} its log")
            }
        }
    }
}
