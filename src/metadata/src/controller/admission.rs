//! Admits additions to the metadata's shared budgets, and decides who is charged for them. The
//! [`ledger`](crate::ledger) explains the terms.

use std::sync::Arc;

use tailwater_fair_share::Priority;
use tailwater_security::Token;
use uuid::Uuid;

use super::{Controller, TOPIC_PARTITIONS_MAX};
use crate::config::Overrides;
use crate::ledger::{BudgetError, Item, token_holders};
use crate::limits::{Usage, config_usage, token_usage};
use crate::{BudgetRejection, MetadataError, MetadataRecord, Requester};

/// The record that makes the requester the owner of an admitted item, unless the owner stays the
/// same. It must be written after the record that changes the item.
#[must_use]
#[derive(Default)]
pub(super) struct OwnerChange(Option<MetadataRecord>);

impl Controller {
    /// Returns the latest request that a budget has rejected since the last call, for the caller to
    /// log.
    pub fn take_rejection(&self) -> Option<BudgetRejection> {
        self.rejection.take()
    }

    /// Keeps a rejection for [`Self::take_rejection`].
    pub(super) fn record_rejection(&self, error: &BudgetError, requester: &Requester) {
        self.rejection
            .replace(Some(BudgetRejection::new(error, requester)));
    }

    /// Decides whether `requester` may change the size of an item to `size`, and records a
    /// rejection. An item may always shrink.
    pub(super) fn admit(
        &self,
        item: Item,
        size: Usage,
        requester: &Requester,
    ) -> Result<OwnerChange, BudgetError> {
        self.check_item(item, size, requester)
            .inspect_err(|error| self.record_rejection(error, requester))
    }

    /// Decides like [`Self::admit`], for a caller that may go on without the item.
    pub(super) fn check_item(
        &self,
        item: Item,
        size: Usage,
        requester: &Requester,
    ) -> Result<OwnerChange, BudgetError> {
        let image = self.state.image();
        let ledger = &image.ledger;
        let budget = item.budget();
        let total = ledger.total(budget);
        let old_size = image.item_size(&item);
        let added = size.growth_from(old_size);

        let Requester::User(user) = requester else {
            budget.check(total, Usage::NONE, added, Priority::Reserved)?;
            return Ok(OwnerChange::default());
        };
        let held = ledger.held(budget, user);
        if added == Usage::NONE || ledger.owner(&item) == Some(user) {
            budget.check(total, held, added, Priority::Normal)?;
            return Ok(OwnerChange::default());
        }

        // The user takes over the item, so all of it must fit in that user's share. Otherwise two
        // users could exceed their shares by passing items to each other.
        budget.check(total - old_size, held, size, Priority::Normal)?;
        let owner = Arc::clone(user);
        Ok(OwnerChange(Some(MetadataRecord::SetOwner { item, owner })))
    }

    /// Decides whether `requester` may create the topic `id` with `count` partitions, or grow it to
    /// that count.
    pub(super) fn admit_partitions(
        &self,
        id: Uuid,
        count: usize,
        requester: &Requester,
    ) -> Result<OwnerChange, MetadataError> {
        if count > TOPIC_PARTITIONS_MAX {
            return Err(MetadataError::PolicyViolation(format!(
                "A topic may have at most {TOPIC_PARTITIONS_MAX} partitions."
            )));
        }
        Ok(self.admit(Item::Partitions(id), Usage { count, bytes: 0 }, requester)?)
    }

    /// Decides whether `requester` may give the topic `id` these overrides.
    pub(super) fn admit_topic_configs(
        &self,
        id: Uuid,
        overrides: &Overrides,
        requester: &Requester,
    ) -> Result<OwnerChange, BudgetError> {
        self.admit(Item::TopicConfigs(id), config_usage(overrides), requester)
    }

    /// Decides whether `requester` may create a delegation token.
    pub(super) fn admit_token(
        &self,
        token: &Token,
        requester: &Requester,
    ) -> Result<(), BudgetError> {
        let priority = match requester {
            Requester::Administrator => Priority::Reserved,
            Requester::User(_) => Priority::Normal,
        };
        let ledger = &self.state.image().ledger;
        for (budget, holder) in token_holders(token) {
            let held = ledger.held(budget, holder);
            budget.check(ledger.total(budget), held, token_usage(token), priority)?;
        }
        Ok(())
    }

    /// Records the new owner of an item that has just been changed, if it has one.
    pub(super) fn write_owner(&mut self, change: OwnerChange, records: &mut Vec<MetadataRecord>) {
        if let Some(record) = change.0 {
            self.write(record, records);
        }
    }
}
