//! Charges the memory of each group, with its members, offsets and share state, to principals.
//!
//! A group's *owner* is the principal that created it. Another principal that makes the group
//! larger becomes a *contributor*. Each pays only for what it has added.
//!
//! Members and offsets do not record who added them, and anyone who may use a group can remove
//! them. So when a group shrinks, *every* principal is released from the freed bytes. The bytes
//! that are then charged to nobody go to the owner's *shared account*, `SharedGroupsOf:OWNER`:
//!
//! | event | alice (owner) | bob (contributor) | shared account |
//! |---|---|---|---|
//! | alice creates a group of 3,000 bytes | 3,000 | | |
//! | bob commits 5,000 bytes of offsets | 3,000 | 5,000 | |
//! | bob removes a member of 1,000 bytes | 2,000 | 4,000 | 1,000 |
//! | 6,000 bytes expire | 0 | 0 | 1,000 |
//!
//! The shared account gains at most what the contributors are released from. A contributor's
//! growth must fit in its share together with the shared account, so it cannot escape its share by
//! removing entries. The owner's growth does not depend on the shared account.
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
use crate::memory::SizeChange;
use crate::records::{Key, OwnershipValue};
use crate::reply::Holding;
use crate::request::Request;
use crate::snapshot::{SnapshotPosition, SnapshotSection};
use crate::step::Step;

/// The most named contributors of a group, which bounds its record. What further principals add is
/// charged to the shared account.
const CONTRIBUTORS_MAX: usize = 16;

/// The estimated memory for naming one principal in an account, excluding the name.
const PRINCIPAL_BYTES: u64 = 160;

/// The owner and the contributors of one group.
#[derive(Debug, Clone)]
struct Account {
    /// The value of the group's latest ownership record. The sum of its amounts can differ from
    /// `group_bytes`, because a group can change while no record can be written.
    recorded: OwnershipValue,
    /// The memory of the group and its offsets.
    group_bytes: u64,
    /// The principal that last made the group larger, or `None` for the owner. It also pays for
    /// growth without a request, such as the assignment that is computed after its member joined.
    last_payer: Option<Arc<str>>,
}

impl Account {
    /// Returns whether anyone but the owner pays for a part of the group.
    fn is_shared(&self) -> bool {
        !self.recorded.holdings.is_empty()
    }

    /// Returns the name of the owner's shared account. One name for all groups of an owner keeps
    /// the contributors from gaining a share with each group.
    fn shared_account(&self) -> Arc<str> {
        format!("SharedGroupsOf:{}", self.recorded.owner).into()
    }

    /// Returns what the owner and the contributors pay for the group, the owner first.
    fn named_holdings(&self) -> Vec<Holding> {
        let mut named = vec![Holding {
            principal: self.recorded.owner.clone(),
            bytes: 0,
        }];
        if !self.is_shared() {
            named[0].bytes = self.group_bytes;
            return named;
        }

        for holding in &self.recorded.holdings {
            self.charge(&mut named, &holding.principal, holding.bytes);
        }
        let freed_since_record = total(&self.recorded.holdings).saturating_sub(self.group_bytes);
        release_all(&mut named, freed_since_record);
        named
    }

    /// Adds `bytes` to the holding of `principal` in `named`. Does nothing for the shared account
    /// and for too many contributors, because the shared account pays for the rest anyway.
    fn charge(&self, named: &mut Vec<Holding>, principal: &Arc<str>, bytes: u64) {
        let known = named
            .iter_mut()
            .find(|holding| holding.principal == *principal);
        if let Some(known) = known {
            known.bytes += bytes;
        } else if named.len() <= CONTRIBUTORS_MAX && *principal != self.shared_account() {
            named.push(Holding {
                principal: principal.clone(),
                bytes,
            });
        }
    }

    /// Completes `named` with the shared account's part of a group of `group_bytes`, if it has one.
    fn with_shared_account(&self, mut named: Vec<Holding>, group_bytes: u64) -> Vec<Holding> {
        let bytes = group_bytes.saturating_sub(total(&named));
        if bytes > 0 {
            let principal = self.shared_account();
            named.push(Holding { principal, bytes });
        }
        named
    }

    /// Returns what each principal pays for the group and for this account, the owner first.
    fn holdings(&self) -> Vec<Holding> {
        let mut holdings = self.with_shared_account(self.named_holdings(), self.group_bytes);
        for holding in &mut holdings {
            holding.bytes += PRINCIPAL_BYTES + holding.principal.len() as u64;
        }
        holdings
    }

    /// Returns the account after a step of `payer` has changed the group's size.
    fn after_step(&self, payer: Option<&Arc<str>>, change: SizeChange) -> Account {
        let owner = &self.recorded.owner;
        let mut last_payer = self.last_payer.clone();
        let mut named = self.named_holdings();
        if change.added > 0 {
            last_payer = payer.cloned().or(last_payer);
            let payer = last_payer.as_ref().unwrap_or(owner);
            self.charge(&mut named, payer, change.added);
        }
        release_all(&mut named, change.freed);

        // The record has no amounts while the owner pays for everything, so it does not change.
        let group_bytes = change.applied_to(self.group_bytes);
        let mut holdings = self.with_shared_account(named, group_bytes);
        if holdings.len() == 1 {
            holdings.clear();
        }

        Account {
            recorded: OwnershipValue {
                owner: owner.clone(),
                holdings,
            },
            group_bytes,
            last_payer,
        }
    }
}

/// Releases each principal in `named` from `freed` bytes, because any of them may have added those
/// bytes. Removes the contributors that have nothing left. The first holding is the owner's.
fn release_all(named: &mut Vec<Holding>, freed: u64) {
    for holding in named.iter_mut() {
        holding.bytes = holding.bytes.saturating_sub(freed);
    }
    let owner = named[0].principal.clone();
    named.retain(|holding| holding.bytes > 0 || holding.principal == owner);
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
        if requester.is_some() || !matches!(request, Request::ShareState(_)) {
            return requester;
        }

        // A partition's leader writes the state, but the group's members decide how large the state
        // is. They must not reach the reserve in this way.
        let account = self.accounts.get(request.growing_group()?)?;
        let principal = if account.is_shared() {
            account.shared_account()
        } else {
            account.recorded.owner.clone()
        };
        Some(Owner {
            principal,
            priority: Priority::Normal,
        })
    }

    /// Returns the shared account that counts towards the share of `payer`, if `request` can make
    /// the group of another owner larger.
    pub(crate) fn shared_account(&self, request: &Request, payer: &Owner) -> Option<Arc<str>> {
        let account = self.accounts.get(request.growing_group()?)?;
        if payer.principal == account.recorded.owner {
            return None;
        }
        Some(account.shared_account()).filter(|shared| *shared != payer.principal)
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
        for (id, change) in self.take_size_changes() {
            records.extend(self.charge_group(&id, payer, change));
        }

        // An account must outlast an aborted transaction, as the group may.
        if step.outcome.transaction.is_some() {
            step.outcome.non_transactional_records.extend(records);
        } else {
            step.outcome.records.extend(records);
        }
    }

    /// Updates the account of a group that has changed its size or been deleted. Returns the
    /// record to write, if any.
    fn charge_group(
        &mut self,
        id: &Arc<str>,
        payer: Option<&Arc<str>>,
        change: SizeChange,
    ) -> Option<Record> {
        let previous = self.ownership.accounts.get(id);
        if self.find(id).is_none() {
            let tombstone = previous.map(|_| key(id).tombstone());
            self.ownership.remove(id);
            return tombstone;
        }

        let account = match (previous, payer) {
            (Some(previous), _) => previous.after_step(payer, change),
            (None, Some(payer)) if change.added > change.freed => Account {
                recorded: OwnershipValue {
                    owner: payer.clone(),
                    holdings: Vec::new(),
                },
                group_bytes: self.bytes_of(id),
                last_payer: None,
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
        for (id, change) in self.take_size_changes() {
            if let Some(previous) = self.ownership.accounts.get(&id) {
                let account = Account {
                    group_bytes: change.applied_to(previous.group_bytes),
                    ..previous.clone()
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
            last_payer: None,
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
