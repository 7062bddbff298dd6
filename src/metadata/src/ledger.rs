//! Who holds how much of each limited kind of metadata.
//!
//! A [`Budget`] is a limit that all users share, such as the number of partitions. An [`Item`] is
//! something that counts against one budget, such as the partitions of one topic. The controller
//! admits the growth of an item by the rule of [`tailwater_fair_share`], for which the [`Ledger`]
//! keeps the totals and the holdings of each owner.
//!
//! An item belongs to the last ordinary user who created or enlarged it, so nobody can have
//! anything charged to another user. What administrators and the cluster create has no owner,
//! because no share limits them. A cluster without an authorizer therefore stores no owners.

use std::ops::Bound;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync as Map;
use serde::{Deserialize, Serialize};
use tailwater_codec::disk::{Reader, Writer};
use tailwater_fair_share::{self as fair_share, Priority, Rejection};
use tailwater_security::{Entity, EntityName, Token};
use uuid::Uuid;

use crate::config::{ConfigResource, ResourceKind};
use crate::limits::{self, Limit, Usage};
use crate::security::{decode_entity, encode_entity};
use crate::{MetadataError, MetadataImage, SecurityError};

/// The size at which a page of [`OwnedItems`] ends, in bytes of memory.
const PAGE_BYTES: usize = 128 << 10;

/// The principal on whose behalf the controller changes the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Requester {
    /// An administrator or the cluster itself, which may use the reserve of each budget.
    Administrator,
    /// Any other principal, as `User:NAME`. It is charged for what it adds.
    User(Arc<str>),
}

/// A limit on metadata that all users share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Budget {
    /// The partitions of all topics.
    Partitions,
    /// The configuration overrides of all topics.
    TopicConfigs,
    /// The configurations of all groups.
    GroupConfigs,
    /// The client metrics subscriptions.
    Subscriptions,
    /// The entities that have quotas.
    Quotas,
    /// The deleted topics whose objects may still be in remote storage.
    RemoteDeletions,
    /// The delegation tokens, which are charged to their owners.
    Tokens,
    /// The delegation tokens for other users (KIP-373), which are also charged to their requesters.
    RequestedTokens,
}

impl Budget {
    const ALL: [Self; Self::COUNT] = [
        Self::Partitions,
        Self::TopicConfigs,
        Self::GroupConfigs,
        Self::Subscriptions,
        Self::Quotas,
        Self::RemoteDeletions,
        Self::Tokens,
        Self::RequestedTokens,
    ];
    const COUNT: usize = Self::RequestedTokens as usize + 1;

    /// Returns what the budget limits, as a plural noun.
    pub fn name(self) -> &'static str {
        self.limit().kind
    }

    /// Decides whether an owner that holds `owned` of this budget may add `added`, while all owners
    /// together hold `total`.
    pub(crate) fn check(
        self,
        total: Usage,
        owned: Usage,
        added: Usage,
        priority: Priority,
    ) -> Result<(), BudgetError> {
        for unit in [BudgetUnit::Count, BudgetUnit::Bytes] {
            let usage = fair_share::Usage {
                limit: unit.of(self.limit().max),
                total: unit.of(total),
                owned: unit.of(owned),
            };
            let added = unit.of(added);
            usage
                .check(added, priority)
                .map_err(|rejection| BudgetError {
                    budget: self,
                    unit,
                    added,
                    rejection,
                })?;
        }
        Ok(())
    }

    fn limit(self) -> Limit {
        match self {
            Self::Partitions => limits::PARTITIONS,
            Self::TopicConfigs => limits::TOPIC_CONFIGS,
            Self::GroupConfigs => limits::GROUP_CONFIGS,
            Self::Subscriptions => limits::SUBSCRIPTIONS,
            Self::Quotas => limits::QUOTAS,
            Self::RemoteDeletions => limits::REMOTE_DELETIONS,
            Self::Tokens => limits::TOKENS,
            Self::RequestedTokens => limits::REQUESTED_TOKENS,
        }
    }

    /// Returns what a rejected user can do.
    fn remedy(self) -> &'static str {
        match self {
            Self::Partitions => {
                "Ask for fewer, or delete unused topics. An administrator can list them with \
                 `tailwater users usage`."
            }
            Self::Subscriptions => {
                "Remove unused ones, or match clients by a name or a prefix (`shop-.*`): any other \
                 pattern counts as 8 KiB. An administrator can list them with `tailwater users \
                 usage`."
            }
            Self::TopicConfigs | Self::GroupConfigs | Self::Quotas => {
                "Remove unused ones. An administrator can list them with `tailwater users usage`."
            }
            Self::RemoteDeletions => {
                "Purge some that `tailwater topics deleted` lists, check that the bucket is \
                 reachable and that no broker is fenced, and retry later."
            }
            Self::Tokens | Self::RequestedTokens => {
                "Expire unused ones. `tailwater tokens list` shows their owners."
            }
        }
    }
}

/// One of the two measures that a [`Budget`] limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BudgetUnit {
    /// The number of entries.
    Count,
    /// The size of their names and values.
    Bytes,
}

impl BudgetUnit {
    fn of(self, usage: Usage) -> usize {
        match self {
            Self::Count => usage.count,
            Self::Bytes => usage.bytes,
        }
    }

    /// Returns what precedes a budget's name in a message.
    fn prefix(self) -> &'static str {
        match self {
            Self::Count => "",
            Self::Bytes => "bytes of ",
        }
    }
}

/// A part of the metadata that counts against a [`Budget`] and can have an owner.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Item {
    /// The partitions of the topic with this ID.
    Partitions(Uuid),
    /// The configuration overrides of the topic with this ID.
    TopicConfigs(Uuid),
    /// The configuration of the group with this ID.
    GroupConfigs(String),
    /// The client metrics subscription with this name.
    Subscription(String),
    /// The quotas of an entity.
    Quotas(Entity),
    /// The pending removal of a deleted topic's objects from remote storage.
    RemoteDeletion(Uuid),
}

/// The byte that identifies each kind of item. These numbers are stored, so they never change.
mod tag {
    pub(super) const PARTITIONS: u8 = 1;
    pub(super) const TOPIC_CONFIGS: u8 = 2;
    pub(super) const GROUP_CONFIGS: u8 = 3;
    pub(super) const SUBSCRIPTION: u8 = 4;
    pub(super) const QUOTAS: u8 = 5;
    pub(super) const REMOTE_DELETION: u8 = 6;
}

impl Item {
    /// Returns the item of a group or a subscription. Links count against no shared budget, because
    /// only administrators create them.
    pub(crate) fn of_resource(resource: &ConfigResource) -> Option<Self> {
        match resource.kind {
            ResourceKind::GROUP => Some(Self::GroupConfigs(resource.name.clone())),
            ResourceKind::CLIENT_METRICS => Some(Self::Subscription(resource.name.clone())),
            _ => None,
        }
    }

    pub(crate) fn budget(&self) -> Budget {
        match self {
            Self::Partitions(_) => Budget::Partitions,
            Self::TopicConfigs(_) => Budget::TopicConfigs,
            Self::GroupConfigs(_) => Budget::GroupConfigs,
            Self::Subscription(_) => Budget::Subscriptions,
            Self::Quotas(_) => Budget::Quotas,
            Self::RemoteDeletion(_) => Budget::RemoteDeletions,
        }
    }

    pub(crate) fn encode(&self, out: &mut Writer) {
        out.u8(match self {
            Self::Partitions(_) => tag::PARTITIONS,
            Self::TopicConfigs(_) => tag::TOPIC_CONFIGS,
            Self::GroupConfigs(_) => tag::GROUP_CONFIGS,
            Self::Subscription(_) => tag::SUBSCRIPTION,
            Self::Quotas(_) => tag::QUOTAS,
            Self::RemoteDeletion(_) => tag::REMOTE_DELETION,
        });
        match self {
            Self::Partitions(id) | Self::TopicConfigs(id) | Self::RemoteDeletion(id) => {
                out.uuid(*id);
            }
            Self::GroupConfigs(name) | Self::Subscription(name) => out.str(name),
            Self::Quotas(entity) => encode_entity(entity, out),
        }
    }

    pub(crate) fn decode(from: &mut Reader<'_>) -> Result<Self, MetadataError> {
        Ok(match from.u8()? {
            tag::PARTITIONS => Self::Partitions(from.uuid()?),
            tag::TOPIC_CONFIGS => Self::TopicConfigs(from.uuid()?),
            tag::GROUP_CONFIGS => Self::GroupConfigs(from.str()?.to_owned()),
            tag::SUBSCRIPTION => Self::Subscription(from.str()?.to_owned()),
            tag::QUOTAS => Self::Quotas(decode_entity(from)?),
            tag::REMOTE_DELETION => Self::RemoteDeletion(from.uuid()?),
            other => {
                return Err(MetadataError::StoredMetadata(format!(
                    "unknown kind of owned item {other}"
                )));
            }
        })
    }
}

/// A request that does not fit in a budget, or in its user's share.
#[derive(Debug, thiserror::Error)]
#[error(
    "Cannot add more {prefix}{name} ({added} requested), because {rejection}. {remedy}",
    prefix = .unit.prefix(),
    name = .budget.name(),
    remedy = .budget.remedy()
)]
pub(crate) struct BudgetError {
    budget: Budget,
    unit: BudgetUnit,
    added: usize,
    rejection: Rejection,
}

/// The facts of a request that a budget has rejected, for the broker's log.
#[derive(Clone, Debug)]
pub struct BudgetRejection {
    /// The budget that had no room.
    pub budget: Budget,
    /// The measure that had no room, which is the unit of `usage`.
    pub unit: BudgetUnit,
    /// The requester, or `None` for an administrator or the cluster.
    pub principal: Option<Arc<str>>,
    /// The state of the budget before the request.
    pub usage: fair_share::Usage,
}

impl BudgetRejection {
    pub(crate) fn new(error: &BudgetError, requester: &Requester) -> Self {
        let (Rejection::Full(usage) | Rejection::ShareExceeded(usage)) = error.rejection;
        let principal = match requester {
            Requester::Administrator => None,
            Requester::User(user) => Some(Arc::clone(user)),
        };
        Self {
            budget: error.budget,
            unit: error.unit,
            principal,
            usage,
        }
    }
}

impl From<BudgetError> for MetadataError {
    fn from(error: BudgetError) -> Self {
        Self::PolicyViolation(error.to_string())
    }
}

impl From<BudgetError> for SecurityError {
    fn from(error: BudgetError) -> Self {
        Self::OverBudget(error.to_string())
    }
}

/// The owners of items, and the usage of each budget in total and by owner. Cheap to clone. Every
/// operation takes logarithmic time.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Ledger {
    owners: Map<Item, Arc<str>>,
    /// The holdings of each owner that has any.
    held: Map<(Budget, Arc<str>), Usage>,
    totals: [Usage; Budget::COUNT],
}

impl Ledger {
    #[inline]
    pub(crate) fn total(&self, budget: Budget) -> Usage {
        self.totals[budget as usize]
    }

    pub(crate) fn held(&self, budget: Budget, owner: &Arc<str>) -> Usage {
        let held = self.held.get(&(budget, Arc::clone(owner)));
        held.copied().unwrap_or_default()
    }

    pub(crate) fn owner(&self, item: &Item) -> Option<&Arc<str>> {
        self.owners.get(item)
    }

    /// Returns the items that have an owner, in order.
    pub(crate) fn owners(&self) -> impl ExactSizeIterator<Item = (&Item, &Arc<str>)> {
        self.owners.iter()
    }

    /// Accounts for a change of an item's size. An item without a size no longer exists, and loses
    /// its owner.
    pub(crate) fn resize(&mut self, item: &Item, old: Usage, new: Usage) {
        if old == new {
            return;
        }

        let budget = item.budget();
        self.totals[budget as usize] = self.total(budget) + new - old;
        if let Some(owner) = self.owners.get(item).cloned() {
            self.change_held(budget, owner, old, new);
            if new == Usage::NONE {
                self.owners.remove_mut(item);
            }
        }
    }

    /// Moves an item of this size to `owner`. An item that does not exist is ignored, because a
    /// replay can repeat the records of an item that is already deleted in the snapshot.
    pub(crate) fn set_owner(&mut self, item: &Item, size: Usage, owner: &Arc<str>) {
        if size == Usage::NONE {
            return;
        }

        if let Some(previous) = self.owners.get(item).cloned() {
            self.change_held(item.budget(), previous, size, Usage::NONE);
        }
        self.change_held(item.budget(), Arc::clone(owner), Usage::NONE, size);
        self.owners.insert_mut(item.clone(), Arc::clone(owner));
    }

    /// Accounts for a token that is added (from no size) or removed (to no size). A token is not an
    /// [`Item`], because it names its owner itself.
    pub(crate) fn resize_token(&mut self, token: &Token, old: Usage, new: Usage) {
        for (budget, holder) in token_holders(token) {
            self.totals[budget as usize] = self.total(budget) + new - old;
            self.change_held(budget, Arc::clone(holder), old, new);
        }
    }

    fn change_held(&mut self, budget: Budget, owner: Arc<str>, old: Usage, new: Usage) {
        let held = self.held(budget, &owner) + new - old;
        if held == Usage::NONE {
            self.held.remove_mut(&(budget, owner));
        } else {
            self.held.insert_mut((budget, owner), held);
        }
    }
}

/// Returns each budget that a token counts against, with the principal that is charged.
///
/// A requester of tokens for others can make up their owners. It is therefore charged too, in a
/// smaller budget, which leaves room for the users who request their own tokens.
pub(crate) fn token_holders(token: &Token) -> impl Iterator<Item = (Budget, &Arc<str>)> {
    let is_for_other = token.requester != token.owner;
    let requested = is_for_other.then_some((Budget::RequestedTokens, &token.requester));
    std::iter::once((Budget::Tokens, &token.owner)).chain(requested)
}

/// An item with its owner, as an administrator sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedItem {
    /// The principal that is charged, as `User:NAME`.
    pub owner: Arc<str>,
    /// The budget that the item counts against.
    pub budget: Budget,
    /// The name of the topic, group, subscription or quota entity, or the ID of a deleted topic.
    pub name: String,
    /// The number of partitions or of topic configs. 1 for any other item.
    pub count: usize,
    /// The size of the item's names and values.
    pub bytes: usize,
}

/// One page of the items that have an owner.
///
/// DescribeConfigs returns it as JSON for the key [`Self::CONFIG`] of the resource type
/// [`ResourceKind::OWNERS`]. The resource's name is the JSON of the previous page's `next`, or
/// `null` for the first page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedItems {
    /// The items.
    pub items: Vec<OwnedItem>,
    /// The first item of the next page, if there is one.
    pub next: Option<Item>,
}

impl OwnedItems {
    /// The configuration key under which a page is described.
    pub const CONFIG: &str = "owners";
}

/// How much of a limit is in use, by all users and by the cluster together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Utilization {
    /// The amount in use. It can exceed a limit that has been lowered.
    pub used: u64,
    /// The limit, in the same unit.
    pub limit: u64,
}

impl Utilization {
    /// Returns the percentage of the limit that is in use, rounded down.
    pub fn percent(self) -> u64 {
        self.used.saturating_mul(100) / self.limit.max(1)
    }
}

/// The utilization of one [`Budget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetUtilization {
    /// The budget.
    pub budget: Budget,
    /// The number of entries, if it is limited.
    pub count: Option<Utilization>,
    /// The size of the names and values in bytes, if it is limited.
    pub bytes: Option<Utilization>,
}

/// How full the budgets for stored state are on one broker.
///
/// DescribeConfigs returns it as JSON for a broker, if [`Self::CONFIG`] is the only key requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetStatus {
    /// The budgets of the metadata, which all brokers have in common.
    pub metadata: Vec<BudgetUtilization>,
    /// The coordinators' memory in bytes, on the broker's shard that uses the most.
    pub coordinator_memory: Utilization,
}

impl BudgetStatus {
    /// The read-only broker configuration key under which the status is described.
    pub const CONFIG: &str = "budgets.status";
}

impl MetadataImage {
    /// Returns how full each budget is.
    pub fn budget_utilizations(&self) -> Vec<BudgetUtilization> {
        let if_limited = |used: usize, limit: usize| {
            (limit != limits::UNLIMITED).then_some(Utilization {
                used: used as u64,
                limit: limit as u64,
            })
        };

        let utilizations = Budget::ALL.map(|budget| {
            let total = self.ledger.total(budget);
            let max = budget.limit().max;
            BudgetUtilization {
                budget,
                count: if_limited(total.count, max.count),
                bytes: if_limited(total.bytes, max.bytes),
            }
        });
        utilizations.to_vec()
    }

    /// Returns the page of owned items that starts at `first`, or the first page.
    pub fn owned_items(&self, first: Option<&Item>) -> OwnedItems {
        let start = first.map_or(Bound::Unbounded, Bound::Included);
        let mut page = OwnedItems::default();
        let mut bytes = 0;
        for (item, owner) in self
            .ledger
            .owners
            .range::<Item, _>((start, Bound::Unbounded))
        {
            if bytes >= PAGE_BYTES {
                page.next = Some(item.clone());
                break;
            }

            let name = self.item_name(item);
            let size = self.item_size(item);
            bytes += size_of::<OwnedItem>() + owner.len() + name.len();
            page.items.push(OwnedItem {
                owner: Arc::clone(owner),
                budget: item.budget(),
                name,
                count: size.count,
                bytes: size.bytes,
            });
        }
        page
    }

    /// Returns the owner that holds the most of `budget`, if any. This visits all of its owners.
    pub fn largest_owner(&self, budget: Budget, unit: BudgetUnit) -> Option<Arc<str>> {
        let first: (Budget, Arc<str>) = (budget, "".into());
        let ((_, owner), _) = self
            .ledger
            .held
            .range(first..)
            .take_while(|((held_budget, _), _)| *held_budget == budget)
            .max_by_key(|(_, usage)| unit.of(**usage))?;
        Some(Arc::clone(owner))
    }

    /// Returns what an item counts against its budget, which is nothing if it does not exist.
    pub(crate) fn item_size(&self, item: &Item) -> Usage {
        let resource_size = |kind, name: &String| {
            let name = name.clone();
            let resource = ConfigResource { kind, name };
            let values = self.resource_overrides(&resource)?;
            Some(limits::resource_usage(&resource, values))
        };
        let size = match item {
            Item::Partitions(id) => self
                .topic_by_id(*id)
                .map(|topic| limits::partition_usage(topic.partitions)),
            Item::TopicConfigs(id) => self
                .topic_by_id(*id)
                .map(|topic| limits::config_usage(&topic.overrides)),
            Item::GroupConfigs(name) => resource_size(ResourceKind::GROUP, name),
            Item::Subscription(name) => resource_size(ResourceKind::CLIENT_METRICS, name),
            Item::Quotas(entity) => {
                let quotas = self.security().quotas.of(entity);
                quotas.map(|quotas| limits::quota_usage(entity, quotas))
            }
            Item::RemoteDeletion(id) => match self.kept_topics.get(id) {
                Some(topic) => Some(topic.usage()),
                None => self.has_remote_deletion(*id).then_some(Usage::entry(0)),
            },
        };
        size.unwrap_or_default()
    }

    /// Records the owner of an item.
    pub(crate) fn set_owner(&mut self, item: &Item, owner: &Arc<str>) {
        let size = self.item_size(item);
        self.ledger.set_owner(item, size, owner);
    }

    fn item_name(&self, item: &Item) -> String {
        match item {
            Item::Partitions(id) | Item::TopicConfigs(id) | Item::RemoteDeletion(id) => self
                .topic_by_id(*id)
                .map_or_else(|| id.to_string(), |topic| topic.name.to_string()),
            Item::GroupConfigs(name) | Item::Subscription(name) => name.clone(),
            Item::Quotas(entity) => entity_name(entity),
        }
    }

    /// Panics unless the ledger equals one that is computed from scratch.
    pub(crate) fn check_ledger(&self) {
        let topics = self.topics();
        let topics =
            topics.flat_map(|topic| [Item::Partitions(topic.id), Item::TopicConfigs(topic.id)]);
        let resources = self.configured_resources();
        let resources = resources.filter_map(|(resource, _)| Item::of_resource(resource));
        let quotas = self.security().quotas.iter();
        let quotas = quotas.map(|(entity, _)| Item::Quotas(entity.clone()));
        let deletions = self
            .remote_deletions()
            .chain(self.kept_topics.keys().copied());
        let deletions = deletions.map(Item::RemoteDeletion);

        let mut expected = Ledger::default();
        for item in topics.chain(resources).chain(quotas).chain(deletions) {
            expected.resize(&item, Usage::NONE, self.item_size(&item));
        }
        for (item, owner) in self.ledger.owners() {
            expected.set_owner(item, self.item_size(item), owner);
        }
        for token in self.security().tokens.values() {
            expected.resize_token(token, Usage::NONE, limits::token_usage(token));
        }
        assert_eq!(self.ledger, expected, "the ledger matches the metadata");
    }
}

/// Formats a quota entity, such as `user=alice,client-id=(default)`.
fn entity_name(entity: &Entity) -> String {
    let parts = [
        ("user", &entity.user),
        ("client-id", &entity.client),
        ("ip", &entity.ip),
    ];
    let parts = parts.into_iter().filter_map(|(kind, name)| {
        Some(match name.as_ref()? {
            EntityName::Default => format!("{kind}=(default)"),
            EntityName::One(name) => format!("{kind}={name}"),
        })
    });
    Vec::from_iter(parts).join(",")
}
