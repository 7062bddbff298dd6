//! A limit on concurrent uses of a resource, which its owners share fairly. An *owner* is usually a
//! [principal](crate::Caller::principal), and can also be an address or a job.
//!
//! A [`Quota`] never waits: [`Quota::try_acquire`] returns `None` if the owner has used up its
//! share, and the caller rejects the request. The fuller the quota is, the smaller that share is:
//! a single owner can get a little more than half, and the last sixteenth is for administrators
//! (see `tailwater_fair_share`). Dropping the [`QuotaPermit`] releases its units. It is unrelated
//! to Kafka's client quotas.

use std::sync::{Arc, Mutex, MutexGuard};

use tailwater_fair_share::{FairBudget, Priority, Rejection, Usage};

use crate::{check_share, lock};

/// Counts the permits that each owner holds. Clones share the counts.
#[derive(Debug, Clone)]
pub struct Quota {
    held: Arc<Mutex<FairBudget<String>>>,
    owner_max: usize,
}

/// One use of a [`Quota`], which ends when it is dropped.
#[derive(Debug)]
pub struct QuotaPermit {
    held: Arc<Mutex<FairBudget<String>>>,
    owner: String,
    units: usize,
}

impl Quota {
    /// Creates a quota of `limit` permits.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self {
            held: Arc::new(Mutex::new(FairBudget::new(limit))),
            owner_max: usize::MAX,
        }
    }

    /// Creates a quota that only counts its permits.
    #[must_use]
    pub fn unlimited() -> Self {
        Self::new(usize::MAX)
    }

    /// Limits each owner to `owner_max` permits, however many are free. Fairness does not need
    /// this. It is for permits that use something else too, such as CPU time.
    #[must_use]
    pub fn with_owner_max(self, owner_max: usize) -> Self {
        Self { owner_max, ..self }
    }

    /// Returns a permit, or `None` if the owner has used up its share.
    pub fn try_acquire(&self, owner: String) -> Option<QuotaPermit> {
        self.try_acquire_many(owner, 1)
    }

    /// Returns a permit that counts as `units` permits, for example one for each byte, or `None` if
    /// that exceeds the owner's share.
    pub fn try_acquire_many(&self, owner: String, units: usize) -> Option<QuotaPermit> {
        let mut permit = self.empty_permit(owner);
        let has_grown = permit.grow_if(units, |usage, owner| {
            units <= self.owner_max - usage.owned && check_share(usage, owner, units).is_ok()
        });
        has_grown.then_some(permit)
    }

    /// Returns a permit for `units` of [durable state](crate::StateKind). The caller states the
    /// priority, because such state outlives the login of an administrator, and an administrator
    /// that has stored much still needs the reserve. [`Quota::with_owner_max`] does not apply.
    ///
    /// # Errors
    /// The units do not fit in the quota, or in the owner's share of it.
    pub fn reserve(
        &self,
        owner: &str,
        units: usize,
        priority: Priority,
    ) -> Result<QuotaPermit, Rejection> {
        self.counts().try_charge(owner, units, priority)?;
        Ok(QuotaPermit {
            held: Arc::clone(&self.held),
            owner: owner.to_owned(),
            units,
        })
    }

    /// Locks the counts, to list them or to count stored state that has no permit. Do not drop a
    /// permit of this quota while they are locked.
    pub fn counts(&self) -> MutexGuard<'_, FairBudget<String>> {
        lock(&self.held)
    }

    pub(crate) fn empty_permit(&self, owner: String) -> QuotaPermit {
        QuotaPermit {
            held: Arc::clone(&self.held),
            owner,
            units: 0,
        }
    }

    /// Returns the number of permits that `owner` holds.
    #[must_use]
    pub fn held_by(&self, owner: &str) -> usize {
        lock(&self.held).held_by(owner)
    }
}

impl QuotaPermit {
    /// Adds `units` if `is_allowed` accepts the owner and its usage, and returns whether it did.
    pub(crate) fn grow_if(
        &mut self,
        units: usize,
        is_allowed: impl FnOnce(Usage, &str) -> bool,
    ) -> bool {
        let mut held = lock(&self.held);
        if !is_allowed(held.usage(&self.owner), &self.owner) {
            return false;
        }

        held.charge(&self.owner, units);
        self.units += units;
        true
    }

    /// Releases all but `units`, which must not exceed what this permit counts as.
    pub(crate) fn shrink_to(&mut self, units: usize) {
        lock(&self.held).release(&self.owner, self.units - units);
        self.units = units;
    }

    pub(crate) fn owner(&self) -> &str {
        &self.owner
    }

    /// Returns the number of permits that this one counts as.
    #[must_use]
    pub fn units(&self) -> usize {
        self.units
    }

    /// Returns the number of permits that this one's owner holds in all.
    #[must_use]
    pub fn units_of_owner(&self) -> usize {
        lock(&self.held).held_by(&self.owner)
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        lock(&self.held).release(&self.owner, self.units);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Administrator;

    fn fill(quota: &Quota, owner: &str) -> Vec<QuotaPermit> {
        std::iter::from_fn(|| quota.try_acquire(owner.to_owned())).collect()
    }

    #[test]
    fn greedy_owners_leave_room_for_a_newcomer() {
        let quota = Quota::new(256);
        let held = Vec::from_iter((0..16).map(|owner| fill(&quota, &owner.to_string())));
        assert_eq!(held[0].len(), 139);
        assert!(quota.try_acquire("newcomer".to_owned()).is_some());

        drop(held);
        assert_eq!(*lock(&quota.held), FairBudget::new(256));
    }

    #[test]
    fn tiny_quota_keeps_a_permit_for_an_administrator() {
        let quota = Quota::new(8);
        let held = ["a", "b", "c", "d", "e"].map(|owner| fill(&quota, owner));
        assert_eq!(held.each_ref().map(Vec::len), [4, 1, 1, 1, 0]);

        let administrator = Administrator::new("tiny quota");
        assert_eq!(fill(&quota, "tiny quota").len(), 1);
        drop(administrator);
        assert!(fill(&quota, "tiny quota").is_empty());
    }

    #[test]
    fn greedy_administrator_gets_no_more_than_a_user() {
        let quota = Quota::new(256);
        let _administrator = Administrator::new("greedy administrator");
        assert_eq!(fill(&quota, "greedy administrator").len(), 139);
    }

    #[test]
    fn owner_max_applies_in_an_empty_quota() {
        assert_eq!(fill(&Quota::new(256).with_owner_max(3), "a").len(), 3);
    }
}
