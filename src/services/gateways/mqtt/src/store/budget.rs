//! The division of `--mqtt-state-memory` among users.
//!
//! The memory has two [`Part`]s, which users share separately by the rule of
//! `tailwater_fair_share`. A stored session needs memory for its messages in flight whenever it
//! receives some. With a single part, a fleet that has been stored for months would stop receiving
//! as soon as other users had retained enough messages.
//!
//! The table of the state topic counts what is stored. A write that adds state first takes a
//! [`Reservation`], which is kept until the table has that write.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use tailwater_service::{Priority, Quota, QuotaPermit};

use crate::error::{MqttError, Result};
use crate::session::{Filter, Session};

/// The approximate memory of a stored session, without its name, will, subscriptions and progress.
/// It includes [`PREPAID_BYTES`].
const SESSION_BYTES: usize = 1280;
/// The approximate size of a stored subscription, without its filter.
const SUBSCRIPTION_BYTES: usize = 64;
/// The approximate size of a stored exchange, without its name and subscription IDs.
pub(crate) const EXCHANGE_BYTES: usize = 160;
/// The size of the exchanges that a session may have without using [`Part::Progress`].
const PREPAID_BYTES: usize = 512;
/// The number of unacknowledged messages that fit in [`PREPAID_BYTES`], beside a few packet IDs.
pub(crate) const PREPAID_WINDOW: u16 = 2;
/// The most bytes of a packet ID in CBOR.
const PACKET_ID_BYTES: usize = 3;

/// Memory for a write that the table does not have yet. The write's request and the table share it.
pub(crate) type Reservation = Arc<QuotaPermit>;

/// A part of `--mqtt-state-memory`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// Three quarters, for what clients ask to store: retained messages, shared subscriptions, and
    /// sessions with their wills and subscriptions.
    Content,
    /// A quarter, for the offsets of sessions and their messages in flight.
    Progress,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Content => "retained messages, wills and subscriptions",
            Self::Progress => "the offsets and unacknowledged messages of sessions",
        })
    }
}

/// The bytes that a stored session counts as in each [`Part`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SessionSize {
    pub(crate) content: usize,
    pub(crate) progress: usize,
}

impl SessionSize {
    /// Returns the size of a session that is stored under `name`.
    pub(crate) fn of(name: &str, session: &Session) -> Self {
        let subscriptions = &session.subscriptions;
        let content = SESSION_BYTES
            + name.len()
            + session.will_bytes()
            + SUBSCRIPTION_BYTES * subscriptions.len()
            + subscriptions.filter_bytes();

        let exchanges = EXCHANGE_BYTES * session.in_flight.len()
            + session.in_flight_bytes()
            + PACKET_ID_BYTES * session.received.len();
        let progress = session.position_bytes() + exchanges.saturating_sub(PREPAID_BYTES);
        Self { content, progress }
    }
}

/// Returns the bytes by which a subscription increases [`SessionSize::content`].
pub(crate) fn subscription_bytes(filter: &Filter) -> usize {
    SUBSCRIPTION_BYTES + filter.text().len()
}

/// The bytes that one principal holds in each [`Part`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Holding {
    pub(crate) content: usize,
    pub(crate) progress: usize,
}

/// The memory that each principal uses. Its clones are the same memory.
#[derive(Clone)]
pub(crate) struct StateMemory {
    content: Quota,
    progress: Quota,
}

impl StateMemory {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            content: Quota::new(bytes_max - bytes_max / 4),
            progress: Quota::new(bytes_max / 4),
        }
    }

    fn budget(&self, part: Part) -> &Quota {
        match part {
            Part::Content => &self.content,
            Part::Progress => &self.progress,
        }
    }

    /// Counts stored state, whether or not it fits.
    pub(super) fn charge(&self, part: Part, principal: &str, bytes: usize) {
        self.budget(part).counts().charge(principal, bytes);
    }

    pub(super) fn release(&self, part: Part, principal: &str, bytes: usize) {
        self.budget(part).counts().release(principal, bytes);
    }

    /// Admits a write that adds `bytes`. Returns `None` if it adds nothing, which is always
    /// allowed.
    pub(crate) fn reserve(
        &self,
        part: Part,
        principal: &str,
        bytes: usize,
        priority: Priority,
    ) -> Result<Option<Reservation>> {
        if bytes == 0 {
            return Ok(None);
        }
        match self.budget(part).reserve(principal, bytes, priority) {
            Ok(reservation) => Ok(Some(Arc::new(reservation))),
            Err(rejection) => Err(MqttError::StateFull(part, rejection)),
        }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.content.counts().total() + self.progress.counts().total()
    }

    /// Returns what each principal holds.
    pub(crate) fn holdings(&self) -> BTreeMap<String, Holding> {
        let mut holdings = BTreeMap::<String, Holding>::new();
        for (principal, bytes) in self.content.counts().owners() {
            holdings.entry(principal.clone()).or_default().content = bytes;
        }
        for (principal, bytes) in self.progress.counts().owners() {
            holdings.entry(principal.clone()).or_default().progress = bytes;
        }
        holdings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Message;
    use crate::session::Will;
    use crate::store::session_record;
    use crate::testing::*;

    #[test]
    fn size_of_a_session_covers_its_record() {
        for count in [0, 3, 256] {
            let filters = (0..count).map(|number| format!("devices/{number}/#"));
            let session = Session {
                subscriptions: filters.map(|filter| subscription(&filter, 2)).collect(),
                in_flight: (1..=count).map(|id| published(id, 2, 1 << 40)).collect(),
                received: (1000..1000 + count).map(id).collect(),
                will: Some(Box::new(Will {
                    authorization: crate::access::WillAuthorization::granted(),
                    message: Message::default(),
                    delay_s: 0,
                })),
                ..Session::default()
            };

            let size = SessionSize::of("c", &session);
            let record = session_record(&"c".into(), Some(&session));
            assert!(record.value.unwrap().len() < size.content + size.progress);
        }
    }

    #[test]
    fn prepaid_window_needs_no_memory_for_progress() {
        let exchanges = (1..=PREPAID_WINDOW).map(|id| published(id, 2, 0));
        let session = Session {
            in_flight: exchanges.collect(),
            ..Session::default()
        };
        assert_eq!(SessionSize::of("c", &session).progress, 0);
    }
}
