//! Finds the logins whose credentials or ACLs have changed, with one request for all of them.
//!
//! Whatever a service has learned over a Kafka connection stays true until the broker's metadata
//! changes. An [`AccessWatch`] stands for that knowledge. While there are watches, the service's
//! [`AccessWatcher`] asks the broker each second whom the latest changes concern, and marks their
//! watches as [`Outdated`]. A watch never becomes current again: its holder connects once more, and
//! gets a new one.
//!
//! Each watch has the metadata version of its connection, so a broker that lags cannot hide a
//! change:
//!
//! ```text
//!   version 8: Alice's password changes    the watcher outdates her watch of version 5
//!   a broker at version 7 accepts her      she gets a watch of version 7
//!   the watcher asks again from 7          it outdates that watch too
//! ```
//!
//! Most services have no Kafka user of their own, so the watcher connects with the credentials of
//! one of the watches, its *lender*. The request needs no permission.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_client::{AccessChanges, Client, Identity, MetadataVersion, Subject, Tokio};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::connector::Connector;
use crate::login::VERIFY_INTERVAL;
use crate::{ServiceError, lock};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The ways in which a watch is out of date. A field that has been set stays so.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Outdated {
    /// Whether any permission may have changed.
    pub acls: bool,
    /// Whether the password, the roles, the hosts in ACLs or the operations on the cluster may have
    /// changed. It implies `acls`.
    pub login: bool,
    /// Whether a change has named this user, rather than a role or all users.
    pub is_personal: bool,
}

impl Outdated {
    const UNKNOWN: Self = Self {
        acls: true,
        login: true,
        is_personal: false,
    };

    /// Returns the owner under which the user `principal` queues for a new check. Those whom a
    /// change concerns together share one, so that they do not delay the revocation of one user.
    #[must_use]
    pub fn queue_owner(self, principal: &str) -> &str {
        if self.is_personal { principal } else { "*" }
    }
}

/// A subscription to the changes that concern one authenticated connection's user.
pub struct AccessWatch {
    id: u64,
    watcher: Arc<AccessWatcher>,
    outdated: watch::Sender<Outdated>,
}

impl AccessWatch {
    /// Returns what has changed so far.
    #[must_use]
    pub fn outdated(&self) -> Outdated {
        *self.outdated.borrow()
    }

    /// Waits until the changes fulfil `condition`, and returns them.
    pub async fn wait_for(&self, condition: impl Fn(Outdated) -> bool) -> Outdated {
        let mut receiver = self.outdated.subscribe();
        // This cannot fail, because `self` keeps the channel's sender alive.
        _ = receiver.wait_for(|outdated| condition(*outdated)).await;
        self.outdated()
    }
}

impl Drop for AccessWatch {
    fn drop(&mut self) {
        lock(&self.watcher.0).remove(self.id);
    }
}

/// The watcher's side of an [`AccessWatch`].
struct Entry {
    version: MetadataVersion,
    /// The user's own subject comes first.
    subjects: Vec<Subject>,
    outdated: watch::Sender<Outdated>,
    kafka: Connector,
}

impl Entry {
    fn outdate(&self, added: Outdated) {
        self.outdated.send_if_modified(|outdated| {
            let previous = *outdated;
            outdated.acls |= added.acls;
            outdated.login |= added.login;
            outdated.is_personal |= added.is_personal;
            previous != *outdated
        });
    }

    fn can_lend(&self) -> bool {
        !self.outdated.borrow().login
    }
}

/// The watches of a service, without I/O.
#[derive(Default)]
struct Table {
    entries: BTreeMap<u64, Entry>,
    by_subject: BTreeSet<(Subject, u64)>,
    last_id: u64,
    /// The version after which changes must be requested. A request in flight has taken it.
    after: Option<u64>,
    /// The history in which the versions of all current watches count, if that is known.
    history: Option<u64>,
    has_task: bool,
}

impl Table {
    fn insert(&mut self, entry: Entry) -> u64 {
        self.last_id += 1;
        for subject in &entry.subjects {
            self.by_subject.insert((*subject, self.last_id));
        }
        self.request_after(entry.version.number);
        self.history
            .take_if(|history| *history != entry.version.history);
        self.entries.insert(self.last_id, entry);
        self.last_id
    }

    fn remove(&mut self, id: u64) {
        if let Some(entry) = self.entries.remove(&id) {
            for subject in entry.subjects {
                self.by_subject.remove(&(subject, id));
            }
        }
    }

    /// Makes the next request cover the changes after `version`.
    fn request_after(&mut self, version: u64) {
        self.after = Some(self.after.map_or(version, |after| after.min(version)));
    }

    /// Outdates the watches that a response concerns. Returns whether any watch was from another
    /// history than the response.
    fn apply(&mut self, response: &AccessChanges) -> bool {
        self.request_after(response.through.number);

        // Versions of different histories cannot be compared, as after a standalone broker's
        // restart.
        let history = response.through.history;
        let mut has_foreign = false;
        if self.history.replace(history) != Some(history) {
            for entry in self.entries.values() {
                if entry.version.history != history {
                    has_foreign = true;
                    entry.outdate(Outdated::UNKNOWN);
                }
            }
        }

        // Keep only the latest change of each kind, so that many changes that concern all users
        // visit their watches once.
        let mut latest = BTreeMap::new();
        for change in &response.changes {
            latest.insert((change.subject, change.affects_login), change.version);
        }
        for ((subject, affects_login), version) in latest {
            for (_, id) in self.by_subject.range((subject, 0)..=(subject, u64::MAX)) {
                let entry = &self.entries[id];
                if version > entry.version.number {
                    entry.outdate(Outdated {
                        acls: true,
                        login: affects_login,
                        is_personal: entry.subjects.first() == Some(&subject),
                    });
                }
            }
        }
        has_foreign
    }

    /// Returns the next watch after `previous` whose credentials are not in doubt. Taking turns
    /// keeps one user's quota or permissions from stopping the watcher.
    fn next_lender(&self, previous: u64) -> Option<(u64, Connector)> {
        let later = self.entries.range(previous + 1..);
        let mut entries = later.chain(self.entries.range(..=previous));
        let (id, entry) = entries.find(|(_, entry)| entry.can_lend())?;
        Some((*id, entry.kafka.clone()))
    }
}

/// The watcher's connection, and the ID of the watch with whose credentials it was last opened.
#[derive(Default)]
struct Lender {
    id: u64,
    client: Option<Client<Tokio>>,
}

/// The watches of one service, and the task that polls for them while there are any.
#[derive(Default)]
pub(crate) struct AccessWatcher(Mutex<Table>);

impl AccessWatcher {
    /// Starts to watch the user of a connection that `kafka` has opened, and the subjects `others`.
    /// Returns `None` if the broker does not report that user's changes.
    pub(crate) fn watch(
        self: &Arc<Self>,
        kafka: &Connector,
        identity: &Identity,
        others: &[Subject],
    ) -> Option<AccessWatch> {
        if identity.subjects.is_empty() {
            return None;
        }

        let outdated = watch::Sender::new(Outdated::default());
        let mut table = lock(&self.0);
        let id = table.insert(Entry {
            version: identity.version,
            subjects: [&identity.subjects[..], &[Subject::EVERYONE], others].concat(),
            outdated: outdated.clone(),
            kafka: kafka.clone(),
        });
        if !std::mem::replace(&mut table.has_task, true) {
            tokio::spawn(Arc::clone(self).run());
        }
        Some(AccessWatch {
            id,
            watcher: Arc::clone(self),
            outdated,
        })
    }

    /// Polls until no watch is left.
    async fn run(self: Arc<Self>) {
        let mut lender = Lender::default();
        let mut last_success = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            match Box::pin(self.poll(&mut lender)).await {
                Ok(()) => last_success = Instant::now(),
                Err(error) => {
                    tracing::debug!(%error, "cannot read the changes of credentials and ACLs");
                    lender.client = None;
                }
            }

            let mut table = lock(&self.0);
            if table.entries.is_empty() {
                table.after = None;
                table.has_task = false;
                return;
            }

            // Without responses, let all holders check for themselves.
            if last_success.elapsed() >= VERIFY_INTERVAL {
                last_success = Instant::now();
                for entry in table.entries.values() {
                    entry.outdate(Outdated::UNKNOWN);
                }
            }
        }
    }

    /// Applies all changes that the broker has.
    async fn poll(&self, lender: &mut Lender) -> Result<(), ServiceError> {
        self.connect(lender).await?;
        while let Some(client) = &mut lender.client {
            let Some(after) = lock(&self.0).after.take() else {
                break;
            };
            let response = client.access_changes(after).await;

            let mut table = lock(&self.0);
            let response = response.inspect_err(|_| table.request_after(after))?;

            // Connect again if the users' connections reach a broker with another history, so that
            // the watcher reaches that broker too.
            if table.apply(&response) {
                lender.client = None;
            }
            if !response.has_more {
                break;
            }
        }
        Ok(())
    }

    /// Replaces the lender if it has left, or its credentials are in doubt. There is no client
    /// afterwards if no watch can lend.
    async fn connect(&self, lender: &mut Lender) -> Result<(), ServiceError> {
        let next = {
            let table = lock(&self.0);
            let can_lend = table.entries.get(&lender.id).is_some_and(Entry::can_lend);
            if can_lend && lender.client.is_some() {
                return Ok(());
            }
            table.next_lender(lender.id)
        };
        lender.client = None;
        let Some((id, kafka)) = next else {
            return Ok(());
        };

        lender.id = id;
        let connected = kafka.connect().await.map_err(ServiceError::unverified);
        if let Err(ServiceError::Unauthenticated(_)) = &connected
            && let Some(entry) = lock(&self.0).entries.get(&id)
        {
            entry.outdate(Outdated::UNKNOWN);
        }
        lender.client = Some(connected?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tailwater_client::{AccessChange, Config};

    use super::*;

    const ALICE: Subject = Subject(10);
    const BOB: Subject = Subject(11);

    fn insert(table: &mut Table, user: Subject, number: u64) -> watch::Sender<Outdated> {
        let outdated = watch::Sender::new(Outdated::default());
        table.insert(Entry {
            version: MetadataVersion { history: 1, number },
            subjects: vec![user, Subject::EVERYONE],
            outdated: outdated.clone(),
            kafka: Connector::new(Config::new(Vec::new())),
        });
        outdated
    }

    fn response(history: u64, version: u64, subject: Subject) -> AccessChanges {
        AccessChanges {
            through: MetadataVersion {
                history,
                number: version,
            },
            has_more: false,
            changes: vec![AccessChange {
                version,
                subject,
                affects_login: subject != Subject::EVERYONE,
            }],
        }
    }

    #[test]
    fn a_change_outdates_only_the_older_watches_of_its_subject() {
        let mut table = Table::default();
        let older = insert(&mut table, ALICE, 5);
        let newer = insert(&mut table, ALICE, 8);
        let other = insert(&mut table, BOB, 5);
        table.apply(&response(1, 8, ALICE));
        assert!(older.borrow().login && older.borrow().is_personal);
        assert!(!newer.borrow().acls && !other.borrow().acls);

        table.apply(&response(1, 9, Subject::EVERYONE));
        let other = *other.borrow();
        assert!(other.acls && !other.login && !other.is_personal);
    }

    #[test]
    fn a_watch_from_a_lagging_broker_gets_the_change_again() {
        let mut table = Table::default();
        insert(&mut table, ALICE, 5);
        assert_eq!(table.after.take(), Some(5));

        // This watch is added while the request is in flight.
        insert(&mut table, BOB, 7);
        table.apply(&response(1, 8, ALICE));
        assert_eq!(table.after, Some(7));
    }

    #[test]
    fn another_history_outdates_all_watches() {
        let mut table = Table::default();
        let outdated = insert(&mut table, ALICE, 5);
        assert!(table.apply(&response(2, 1, BOB)));
        assert_eq!(*outdated.borrow(), Outdated::UNKNOWN);
        assert!(table.next_lender(0).is_none());
    }
}
