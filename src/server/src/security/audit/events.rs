//! Buffers authentications and authorization decisions (*events*) between two writes of the audit
//! log.
//!
//! Each [`Category`] of events has an [`EventTable`]. Connections call `insert` for every event,
//! and the task that writes the log periodically calls `take`. Identical events are merged into one
//! entry with a count, so a thousand produces of one client to one topic become one line. The
//! number of distinct entries is limited, and further events are only counted.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use hashbrown::HashTable;
use tailwater_security::{Operation, ResourceType};
use tailwater_shards::{Counter, count, wall_clock_ms};
use tailwater_wire::ApiKey;

use crate::constants::{AUDIT_FAILURES_MAX, AUDIT_FAILURES_PER_CLIENT_MAX, AUDIT_SUCCESSES_MAX};

/// The maximum stored length of a name in an event, in bytes. A topic name always fits.
const NAME_BYTES_MAX: usize = 256;

/// The action that a client attempted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Action {
    /// An authentication: its mechanism, and the reason if it failed.
    Authenticate(&'static str, Option<&'static str>),
    /// An operation on a resource.
    Authorize(ApiKey, Operation, ResourceType),
    /// An operation on the cluster, for a request to the admin HTTP API. That API only reads.
    AuthorizeAdminApi(Operation),
}

/// An authentication or an authorization decision.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Event<'a> {
    /// The user without `User:`. After a failed authentication it is only the claimed name, and may
    /// be empty.
    pub(crate) user: &'a str,
    pub(crate) host: IpAddr,
    pub(crate) action: Action,
    /// The resource's name, or the id of the delegation token that authenticated.
    pub(crate) name: &'a str,
    pub(crate) succeeded: bool,
}

/// A kind of event with a limit of its own, so that a flood of one kind cannot displace another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Category {
    Authentication,
    FailedAuthentication,
    Denial,
    /// An allowed operation other than [`Category::Access`].
    Authorization,
    /// An allowed read, write or describe.
    Access,
}

impl Category {
    /// All categories, in declaration order.
    pub(super) const ALL: [Self; 5] = [
        Self::Authentication,
        Self::FailedAuthentication,
        Self::Denial,
        Self::Authorization,
        Self::Access,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Authentication => "authentication",
            Self::FailedAuthentication => "failed authentication",
            Self::Denial => "denial",
            Self::Authorization => "authorization",
            Self::Access => "access",
        }
    }
}

impl Event<'_> {
    pub(super) fn category(&self) -> Category {
        use Operation::{Describe, DescribeConfigs, IdempotentWrite, Read, Write};
        match self.action {
            Action::Authenticate(..) if self.succeeded => Category::Authentication,
            Action::Authenticate(..) => Category::FailedAuthentication,
            Action::Authorize(..) | Action::AuthorizeAdminApi(_) if !self.succeeded => {
                Category::Denial
            }
            Action::AuthorizeAdminApi(_) => Category::Access,
            Action::Authorize(
                _,
                Read | Write | Describe | DescribeConfigs | IdempotentWrite,
                _,
            ) => Category::Access,
            Action::Authorize(..) => Category::Authorization,
        }
    }
}

/// The contents of a table at a flush.
pub(super) struct TakenEvents {
    /// The entries, oldest first.
    pub(super) entries: Vec<Entry>,
    /// The number of events that were dropped.
    pub(super) dropped: u64,
}

/// An event, with how often and when it occurred.
pub(super) struct Entry {
    hash: u64,
    user: Box<str>,
    host: IpAddr,
    action: Action,
    name: Box<str>,
    succeeded: bool,
    pub(super) first_ms: i64,
    pub(super) last_ms: i64,
    pub(super) count: u64,
}

impl Entry {
    pub(super) fn event(&self) -> Event<'_> {
        Event {
            user: &self.user,
            host: self.host,
            action: self.action,
            name: &self.name,
            succeeded: self.succeeded,
        }
    }
}

/// The unwritten events of one category. At its limit, new events are dropped and counted.
pub(super) struct EventTable {
    category: Category,
    /// The hash seed, which keeps clients from choosing names whose hashes collide.
    seed: u64,
    entries: HashTable<Entry>,
    /// The number of failure entries, by the hash of their client.
    failures_by_client: BTreeMap<u64, usize>,
    dropped: u64,
}

impl EventTable {
    pub(super) fn new(category: Category, seed: u64) -> Self {
        Self {
            category,
            seed,
            entries: HashTable::new(),
            failures_by_client: BTreeMap::new(),
            dropped: 0,
        }
    }

    /// Merges an event with an equal entry, or adds an entry if the limits allow.
    pub(super) fn insert(&mut self, event: &Event<'_>) {
        let event = Event {
            user: truncate(event.user, NAME_BYTES_MAX),
            name: truncate(event.name, NAME_BYTES_MAX),
            ..event.clone()
        };

        let hash = self.hash(&event);
        let at = wall_clock_ms();
        if let Some(entry) = self.entries.find_mut(hash, |entry| entry.event() == event) {
            entry.count += 1;
            entry.last_ms = at;
            return;
        }

        if !self.reserve(&event) {
            self.dropped += 1;
            return count(Counter::AuditEventsDropped);
        }
        let entry = Entry {
            hash,
            user: Box::from(event.user),
            host: event.host,
            action: event.action,
            name: Box::from(event.name),
            succeeded: event.succeeded,
            first_ms: at,
            last_ms: at,
            count: 1,
        };
        self.entries.insert_unique(hash, entry, |entry| entry.hash);
    }

    /// Empties the table, and returns its contents.
    pub(super) fn take(&mut self) -> TakenEvents {
        let taken = std::mem::replace(self, Self::new(self.category, self.seed));
        let mut entries: Vec<Entry> = taken.entries.into_iter().collect();
        entries.sort_by_key(|entry| entry.first_ms);
        TakenEvents {
            entries,
            dropped: taken.dropped,
        }
    }

    /// Reserves room for a new entry, if the category and the client are within their limits.
    fn reserve(&mut self, event: &Event<'_>) -> bool {
        // Successes have only a total limit. Failures are also limited per client, so that one
        // client cannot crowd out the failures of others.
        let client = match self.category {
            Category::Denial => self.hash(&(event.user, event.host)),
            // Identify the client by address only, because an unauthenticated client can claim any
            // name.
            Category::FailedAuthentication => self.hash(&event.host),
            _ => return self.entries.len() < AUDIT_SUCCESSES_MAX,
        };

        if self.entries.len() >= AUDIT_FAILURES_MAX {
            return false;
        }
        let failures = self.failures_by_client.entry(client).or_default();
        *failures += 1;
        *failures <= AUDIT_FAILURES_PER_CLIENT_MAX
    }

    fn hash(&self, value: &impl Hash) -> u64 {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.seed);
        value.hash(&mut hasher);
        hasher.finish()
    }
}

/// Returns the longest prefix of at most `bytes_max` bytes.
pub(super) fn truncate(text: &str, bytes_max: usize) -> &str {
    text.split_at(text.floor_char_boundary(bytes_max)).0
}
