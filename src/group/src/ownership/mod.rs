//! Charges the memory of each group, with its members, offsets and share state, to principals.
//!
//! A group's *owner* is the principal that created it. Another principal that makes the group
//! larger becomes a *contributor*, and pays for what it has added. The owner pays for the rest:
//!
//! | event | alice (owner) | bob (contributor) |
//! |---|---|---|
//! | alice creates a group of 3,000 bytes | 3,000 | |
//! | bob commits 5,000 bytes of offsets | 3,000 | 5,000 |
//! | bob deletes 1,000 bytes of them | 3,000 | 4,000 |
//! | 6,000 bytes expire | 0 | 2,000 |
//!
//! So a user can neither spend another user's share nor an administrator's reserve by growing
//! their groups. Entries have no owners of their own, which is why memory that anyone but a
//! contributor frees is taken from the owner's part first. For the same reason, a contributor that
//! removes the owner's members is credited for them.
//!
//! The handlers know nothing of this. They report changes of size to a
//! [`MemoryUsage`](crate::memory::MemoryUsage), and [`Groups::charge_step`] settles those changes
//! after each step. One record per group stores the owner and the contributors, so a group that
//! only its owner uses writes that record once.
//!
//! A group has no owner if the cluster created it, or if ACLs were not enforced then. The first
//! principal that makes it larger becomes its owner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_coordinator::{Charges, Owner, Record, RecordError};
use tailwater_fair_share::{FairBudget, Priority, Rejection, Usage};

use crate::groups::Groups;
use crate::records::{Key, OwnershipValue};
use crate::reply::Holding;
use crate::request::Request;
use crate::snapshot::{SnapshotPosition, SnapshotSection};
use crate::step::Step;

/// The most named contributors of a group, which bounds its record. What further principals add is
/// charged to [`Account::other_contributors`].
const CONTRIBUTORS_MAX: usize = 16;

/// The estimated memory for naming one principal in an account, excluding the name.
const PRINCIPAL_BYTES: u64 = 160;

/// The owner and the contributors of one group.
#[derive(Debug, Clone)]
struct Account {
    /// The value of the group's latest ownership record. Its amounts can exceed `group_bytes`,
    /// because a group can shrink while no record can be written.
    recorded: OwnershipValue,
    /// The memory of the group and its offsets.
    group_bytes: u64,
}

impl Account {
    /// Returns the contributors, with their amounts reduced to fit in the group's size.
    fn contributions(&self) -> Vec<Holding> {
        let mut contributions = self.recorded.contributors.clone();
        let mut bytes_left = self.group_bytes;
        for contribution in &mut contributions {
            contribution.bytes = contribution.bytes.min(bytes_left);
            bytes_left -= contribution.bytes;
        }
        contributions
    }

    /// Returns what each principal pays for the group and for this account, the owner first.
    fn holdings(&self) -> Vec<Holding> {
        let mut holdings = self.contributions();
        let contributed: u64 = holdings.iter().map(|holding| holding.bytes).sum();
        let of_owner = Holding {
            principal: self.recorded.owner.clone(),
            bytes: self.group_bytes - contributed,
        };
        holdings.insert(0, of_owner);

        for holding in &mut holdings {
            holding.bytes += PRINCIPAL_BYTES + holding.principal.len() as u64;
        }
        holdings
    }

    /// Returns whether the account has or can take an entry for `principal`.
    fn has_room_for(&self, principal: &Arc<str>) -> bool {
        let contributors = &self.recorded.contributors;
        contributors.len() < CONTRIBUTORS_MAX
            || *principal == self.recorded.owner
            || contributors
                .iter()
                .any(|contributor| contributor.principal == *principal)
    }

    /// Returns the name under which the contributors without an entry pay together, such as
    /// `OthersInGroupsOf:User:alice`. Their growth is kept apart from the owner's share, and one
    /// name for all groups of an owner keeps them from gaining a share with each group.
    fn other_contributors(&self) -> Arc<str> {
        format!("OthersInGroupsOf:{}", self.recorded.owner).into()
    }

    /// Returns the account after a step of `payer` has changed the group's size by `growth` bytes.
    fn after_step(&self, payer: Option<&Arc<str>>, growth: i64) -> Account {
        let mut contributors = self.contributions();
        if let Some(payer) = payer
            && *payer != self.recorded.owner
            && (self.has_room_for(payer) || *payer == self.other_contributors())
        {
            let known = contributors
                .iter_mut()
                .find(|contributor| contributor.principal == *payer);
            match known {
                Some(known) => known.bytes = known.bytes.saturating_add_signed(growth),
                None => contributors.push(Holding {
                    principal: payer.clone(),
                    bytes: u64::try_from(growth).unwrap_or(0),
                }),
            }
        }

        let mut account = Account {
            recorded: OwnershipValue {
                owner: self.recorded.owner.clone(),
                contributors,
            },
            group_bytes: self.group_bytes.saturating_add_signed(growth),
        };
        account.recorded.contributors = account.contributions();
        account
            .recorded
            .contributors
            .retain(|contributor| contributor.bytes > 0);
        account
    }
}

/// The accounts of a coordinator partition's groups.
#[derive(Debug)]
pub(crate) struct Ownership {
    accounts: BTreeMap<Arc<str>, Account>,
    /// The IDs that have an account but no group. During replay the group may still follow. Later,
    /// an aborted transaction can remove a group. The next step that may write deletes the account.
    orphans: BTreeSet<Arc<str>>,
    /// The number of groups of each owner. The limit is in the configuration.
    group_counts: FairBudget<Arc<str>>,
    /// The changes of the principals' memory that the broker has not taken yet.
    pub(crate) charges: Charges,
    /// The estimated memory usage of the accounts.
    bytes: u64,
}

impl Default for Ownership {
    fn default() -> Self {
        Ownership {
            accounts: BTreeMap::new(),
            orphans: BTreeSet::new(),
            group_counts: FairBudget::new(usize::MAX),
            charges: Charges::default(),
            bytes: 0,
        }
    }
}

impl Ownership {
    /// Returns the estimated memory usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns what each principal pays for a group, the owner first.
    pub(crate) fn holdings(&self, group: &str) -> Vec<Holding> {
        let account = self.accounts.get(group);
        account.map(Account::holdings).unwrap_or_default()
    }

    /// Returns who pays for the memory that `request` allocates, if `requester` sends it.
    pub(crate) fn payer(&self, request: &Request, requester: Option<Owner>) -> Option<Owner> {
        let group = request.growing_group();
        let Some(account) = group.and_then(|group| self.accounts.get(group)) else {
            return requester;
        };

        match &requester {
            Some(sender) if account.has_room_for(&sender.principal) => requester,
            Some(sender) => Some(Owner {
                principal: account.other_contributors(),
                priority: sender.priority,
            }),
            // A partition's leader writes the state, but the group's members decide how large the
            // state is. They must not reach the reserve in this way.
            None if matches!(request, Request::ShareState(_)) => Some(Owner {
                principal: account.recorded.owner.clone(),
                priority: Priority::Normal,
            }),
            None => None,
        }
    }

    /// Checks that `payer` may create another group, if `groups` of at most `groups_max` exist.
    pub(crate) fn check_group_count(
        &self,
        payer: Option<&Owner>,
        groups: usize,
        groups_max: usize,
    ) -> Result<(), Rejection> {
        let usage = Usage {
            limit: groups_max,
            total: groups,
            owned: payer.map_or(0, |payer| self.group_counts.held_by(&payer.principal)),
        };
        usage.check(1, payer.map_or(Priority::Reserved, |payer| payer.priority))
    }

    /// Returns a group's ownership record for a snapshot, if it comes after the position `after`.
    pub(crate) fn snapshot_record(
        &self,
        group: &Arc<str>,
        after: &SnapshotPosition,
    ) -> Option<(SnapshotPosition, Record)> {
        let account = self.accounts.get(group)?;
        if !after.is_before(SnapshotSection::Ownership) {
            return None;
        }
        let record = key(group).record(account.recorded.encode());
        Some((SnapshotPosition::of(SnapshotSection::Ownership), record))
    }

    /// Stores a group's account in place of the previous one, and charges its principals.
    fn insert(&mut self, group: &Arc<str>, account: Account, has_group: bool) {
        self.remove(group);

        let holdings = account.holdings();
        for holding in &holdings {
            self.charges.resize(&holding.principal, 0, holding.bytes);
        }
        self.bytes += total(&holdings) - account.group_bytes;
        self.group_counts.charge(&account.recorded.owner, 1);

        self.accounts.insert(group.clone(), account);
        if !has_group {
            self.orphans.insert(group.clone());
        }
    }

    /// Removes a group's account, and releases what its principals were charged.
    fn remove(&mut self, group: &str) {
        let Some(account) = self.accounts.remove(group) else {
            return;
        };
        self.orphans.remove(group);

        let holdings = account.holdings();
        for holding in &holdings {
            self.charges.resize(&holding.principal, holding.bytes, 0);
        }
        self.bytes -= total(&holdings) - account.group_bytes;
        self.group_counts.release(&account.recorded.owner, 1);
    }
}

fn total(holdings: &[Holding]) -> u64 {
    holdings.iter().map(|holding| holding.bytes).sum()
}

fn key(group: &Arc<str>) -> Key {
    Key::Ownership {
        group: group.clone(),
    }
}

impl Groups {
    /// Charges the changes that a step has made to its payer, and adds the ownership records that
    /// have changed to its result.
    pub(crate) fn charge_step(&mut self, step: &mut Step<'_>) {
        if step.inputs.is_disk_full {
            return self.charge_without_records();
        }

        // Delete the accounts that had no group before this step. If the step has created a group
        // with the same ID, that group gets a new account below.
        let mut records = Vec::new();
        while let Some(id) = self.ownership.orphans.pop_first() {
            self.ownership.remove(&id);
            records.push(key(&id).tombstone());
        }

        let payer = step.inputs.payer.as_ref().map(|payer| &payer.principal);
        for (id, growth) in self.take_size_changes() {
            records.extend(self.charge_group(&id, payer, growth));
        }

        // An account must outlast an aborted transaction, as the group may.
        if step.outcome.transaction.is_some() {
            step.outcome.non_transactional_records.extend(records);
        } else {
            step.outcome.records.extend(records);
        }
    }

    /// Updates the account of a group that has grown by `growth` bytes, or has shrunk or been
    /// deleted. Returns the record to write, if any.
    fn charge_group(
        &mut self,
        id: &Arc<str>,
        payer: Option<&Arc<str>>,
        growth: i64,
    ) -> Option<Record> {
        let previous = self.ownership.accounts.get(id);
        if self.find(id).is_none() {
            let tombstone = previous.map(|_| key(id).tombstone());
            self.ownership.remove(id);
            return tombstone;
        }

        let account = match (previous, payer) {
            (Some(previous), _) => previous.after_step(payer, growth),
            (None, Some(payer)) if growth > 0 => Account {
                recorded: OwnershipValue {
                    owner: payer.clone(),
                    contributors: Vec::new(),
                },
                group_bytes: self.bytes_of(id),
            },
            (None, _) => return None,
        };

        let has_changed = previous.is_none_or(|previous| previous.recorded != account.recorded);
        let record = has_changed.then(|| key(id).record(account.recorded.encode()));
        self.ownership.insert(id, account, true);
        record
    }

    /// Charges changes that have no payer and can write no record, such as those of a replay.
    pub(crate) fn charge_without_records(&mut self) {
        for (id, growth) in self.take_size_changes() {
            if let Some(previous) = self.ownership.accounts.get(&id) {
                let account = Account {
                    recorded: previous.recorded.clone(),
                    group_bytes: previous.group_bytes.saturating_add_signed(growth),
                };
                let has_group = self.find(&id).is_some();
                self.ownership.insert(&id, account, has_group);
            }
        }
    }

    /// Applies an ownership record from the log. After compaction, it can come before or after the
    /// other records of its group.
    pub(crate) fn replay_ownership(
        &mut self,
        id: &Arc<str>,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        let Some(value) = value else {
            self.ownership.remove(id);
            return Ok(());
        };

        let previous = self.ownership.accounts.get(id);
        let account = Account {
            recorded: OwnershipValue::decode(value)?,
            group_bytes: previous.map_or_else(|| self.bytes_of(id), |known| known.group_bytes),
        };
        let has_group = self.find(id).is_some();
        self.ownership.insert(id, account, has_group);
        Ok(())
    }

    /// Panics if an account does not match its group.
    pub(crate) fn check_accounts(&self) {
        let mut bytes = 0;
        for (id, account) in &self.ownership.accounts {
            assert_eq!(
                account.group_bytes,
                self.bytes_of(id),
                "{id}: the account has the wrong size"
            );
            assert_eq!(self.ownership.orphans.contains(id), self.find(id).is_none());
            bytes += total(&account.holdings()) - account.group_bytes;
        }
        assert_eq!(bytes, self.ownership.bytes);
    }
}

#[cfg(test)]
mod tests;
