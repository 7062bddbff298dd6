//! The recent changes of credentials and ACLs, by the principal that they concern.
//!
//! The services keep connections of many users open. They read this history to find the few users
//! that they must check again. It is not stored: a broker has the changes that it has applied since
//! it loaded its snapshot, and reports anything older as a change that concerns everyone.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync;
use tailwater_security::{Acl, ResourceType};

use crate::security::SecurityRecord;

/// The most changes that are kept. The oldest record's changes are dropped first.
const CHANGES_MAX: usize = 32 << 10;
/// The most changes of one record. A record with more counts as a change that concerns everyone.
const RECORD_CHANGES_MAX: usize = 256;

/// The users that a change concerns.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Concerned {
    /// All users.
    Everyone,
    /// The MQTT gateway, which applies the MQTT rules itself.
    MqttRules,
    /// `User:NAME`, or the members of `Role:NAME`.
    Principal(Arc<str>),
}

/// A change of credentials or ACLs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Change {
    /// The users that it concerns.
    pub concerned: Concerned,
    /// Whether it concerns a password, the roles, an ACL with a host, or an ACL on the cluster.
    pub affects_login: bool,
}

impl Change {
    /// The change after which nothing that is known about any user can be relied on.
    pub(crate) const EVERYTHING: Self = Self {
        concerned: Concerned::Everyone,
        affects_login: true,
    };

    /// Returns the changes that a record makes. `allows_without_acls` is
    /// `allow.everyone.if.no.acl.found`.
    pub(crate) fn of_record(record: &SecurityRecord, allows_without_acls: bool) -> Vec<Self> {
        match record {
            SecurityRecord::AddAcls(acls) | SecurityRecord::RemoveAcls(acls) => {
                let changes = acls
                    .iter()
                    .map(|acl| Self::of_acl(acl, allows_without_acls));
                let changes = BTreeSet::from_iter(changes);
                if changes.len() <= RECORD_CHANGES_MAX {
                    return Vec::from_iter(changes);
                }
                vec![Self {
                    concerned: Concerned::Everyone,
                    affects_login: changes.iter().any(|change| change.affects_login),
                }]
            }
            SecurityRecord::SetCredential(user, ..) => vec![Self {
                concerned: Concerned::Principal(format!("User:{user}").into()),
                affects_login: true,
            }],
            // The secret is the key of the hashes under which principals are reported.
            SecurityRecord::SetSecret(_) => vec![Self::EVERYTHING],
            SecurityRecord::SetToken(_)
            | SecurityRecord::RemoveToken(_)
            | SecurityRecord::SetQuotas(..) => Vec::new(),
        }
    }

    fn of_acl(acl: &Acl, allows_without_acls: bool) -> Self {
        if acl.mqtt_filter().is_some() {
            return Self {
                concerned: Concerned::MqttRules,
                affects_login: false,
            };
        }

        // If a resource without ACLs is open to all, its first ACL locks all other users out.
        let concerned = if allows_without_acls || &*acl.principal == "User:*" {
            Concerned::Everyone
        } else {
            Concerned::Principal(Arc::clone(&acl.principal))
        };
        Self {
            concerned,
            affects_login: &*acl.host != "*" || acl.resource == ResourceType::Cluster,
        }
    }
}

/// The changes of the latest metadata versions. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct AccessHistory {
    by_version: RedBlackTreeMapSync<u64, Arc<[Change]>>,
    change_count: usize,
    /// The latest version whose changes are unknown.
    unknown_through: u64,
}

impl AccessHistory {
    /// Creates a history that knows nothing about the versions up to `version`.
    pub(crate) fn starting_after(version: u64) -> Self {
        Self {
            unknown_through: version,
            ..Self::default()
        }
    }

    /// Sets the changes that have led to `version`, which must be the latest.
    pub(crate) fn push(&mut self, version: u64, changes: Vec<Change>) {
        if changes.is_empty() {
            return;
        }

        // Only the records of a snapshot share a version, and the history is reset after those.
        self.remove(version);
        self.change_count += changes.len();
        self.by_version.insert_mut(version, changes.into());

        while self.change_count > CHANGES_MAX
            && let Some((&oldest, _)) = self.by_version.first()
        {
            self.remove(oldest);
            self.unknown_through = oldest;
        }
    }

    fn remove(&mut self, version: u64) {
        if let Some(changes) = self.by_version.get(&version) {
            self.change_count -= changes.len();
            self.by_version.remove_mut(&version);
        }
    }

    /// Iterates over the later versions that have changes, oldest first.
    pub fn after(&self, version: u64) -> impl Iterator<Item = (u64, &[Change])> {
        const UNKNOWN: &[Change] = &[Change::EVERYTHING];
        let unknown = (version < self.unknown_through).then_some((self.unknown_through, UNKNOWN));

        let later = (Bound::Excluded(version), Bound::Unbounded);
        let known = self.by_version.range::<u64, _>(later);
        unknown
            .into_iter()
            .chain(known.map(|(version, changes)| (*version, &changes[..])))
    }
}

#[cfg(test)]
mod tests {
    use tailwater_security::Scram;

    use super::*;

    #[test]
    fn dropped_changes_concern_everyone() {
        let record = SecurityRecord::SetCredential("alice".into(), Scram::Sha256, None);
        let changes = Change::of_record(&record, false);
        let mut history = AccessHistory::starting_after(10);
        let latest = 15 + CHANGES_MAX as u64;
        for version in 11..=latest {
            history.push(version, changes.clone());
        }

        assert_eq!(history.after(latest).count(), 0);
        assert_eq!(history.after(15).count(), CHANGES_MAX);
        assert_eq!(history.after(15).next(), Some((16, &changes[..])));
        assert_eq!(
            history.after(14).next(),
            Some((15, &[Change::EVERYTHING][..]))
        );
    }
}
