//! Limits on what clients can store in metadata, which every shard holds in memory and every
//! checkpoint copies.
//!
//! The controller checks them when a change is requested, never during replay, so a data directory
//! that exceeds a limit still starts. A change that adds nothing is always allowed. Sizes count the
//! bytes that a client chooses; the fixed overhead of an entry is bounded by the entry count.
//! (docs/user-limits.md)
//!
//! The limits that ordinary users share are [budgets](crate::Budget). ACLs and credentials need
//! none, because only administrators can create them.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};

use tailwater_security::{Acl, Credential, Entity, EntityName, Token};

use crate::config::{ConfigResource, Overrides, ResourceKind, client_match};
use crate::security::Quotas;
use crate::{REMOTE_DELETIONS_MAX, SecurityError};

/// The longest principal, user name, client id, host or ACL resource name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 1_024;
/// The most renewers of one delegation token.
pub(crate) const RENEWERS_MAX: usize = 100;
/// The most bytes of all principals in one delegation token.
pub(crate) const TOKEN_BYTES_MAX: usize = 16 << 10;

pub(crate) const ACLS: Limit = Limit::new("ACLs", 500_000, 64 << 20);
pub(crate) const CREDENTIALS: Limit = Limit::new("SCRAM credentials", 100_000, 16 << 20);
pub(crate) const QUOTAS: Limit = Limit::new("quota entities", 100_000, 16 << 20);
/// The size is low because any user may create tokens, and DescribeDelegationToken has no pages. All
/// tokens must fit in the smallest limit on a response, which is 8 MiB.
pub(crate) const TOKENS: Limit = Limit::new("delegation tokens", 10_000, 4 << 20);
pub(crate) const REQUESTED_TOKENS: Limit =
    Limit::new("delegation tokens for other users", 5_000, 2 << 20);
/// The limit on dynamic broker configs. It applies separately to the cluster-wide defaults and to
/// this broker's values.
pub(crate) const BROKER_CONFIGS: Limit = Limit::new("dynamic broker configs", 1_000, 256 << 10);
pub(crate) const GROUP_CONFIGS: Limit = Limit::new("group configs", 100_000, 16 << 20);
/// The limit on subscriptions, which bounds the work of each telemetry request. The size leaves
/// room for fewer than 192 regular expressions; see [`client_match`].
pub(crate) const SUBSCRIPTIONS: Limit = Limit::new(
    "client metrics subscriptions",
    1_024,
    192 * client_match::REGEX_BYTES,
);
pub(crate) const TOPIC_CONFIGS: Limit = Limit::new("topic configs", UNLIMITED, 64 << 20);
/// The limit on the partitions of all topics, each of which permanently uses memory.
pub(crate) const PARTITIONS: Limit = Limit::new("partitions", 200_000, UNLIMITED);
pub(crate) const REMOTE_DELETIONS: Limit = Limit::new(
    "deleted topics that wait to be removed from remote storage",
    REMOTE_DELETIONS_MAX,
    32 << 20,
);

/// The maximum of a count or a size that the other of the two already bounds.
pub(crate) const UNLIMITED: usize = usize::MAX;

/// The count and total size of one kind of stored metadata, such as ACLs or delegation tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) count: usize,
    pub(crate) bytes: usize,
}

impl Usage {
    pub(crate) const NONE: Self = Self { count: 0, bytes: 0 };

    /// Returns the usage of one entry of this size in bytes.
    pub(crate) fn entry(bytes: usize) -> Self {
        Self { count: 1, bytes }
    }

    /// Returns by how much the count and the size exceed those of `old`.
    pub(crate) fn growth_from(self, old: Self) -> Self {
        Self {
            count: self.count.saturating_sub(old.count),
            bytes: self.bytes.saturating_sub(old.bytes),
        }
    }

    /// Sums entries of the given sizes in bytes.
    pub(crate) fn of(sizes: impl IntoIterator<Item = usize>) -> Self {
        let mut usage = Self::default();
        for bytes in sizes {
            usage = usage.replacing(None, Some(bytes));
        }
        usage
    }

    /// Returns the usage after an entry of `old` bytes is replaced by one of `new` bytes. `None`
    /// means that the entry does not exist.
    pub(crate) fn replacing(mut self, old: Option<usize>, new: Option<usize>) -> Self {
        if let Some(bytes) = new {
            self.count += 1;
            self.bytes += bytes;
        }
        if let Some(bytes) = old {
            self.count -= 1;
            self.bytes -= bytes;
        }
        self
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            count: self.count + other.count,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            count: self.count - other.count,
            bytes: self.bytes - other.bytes,
        }
    }
}

/// The maximum [`Usage`] of one kind of entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    pub(crate) kind: &'static str,
    pub(crate) max: Usage,
}

impl Limit {
    const fn new(kind: &'static str, count: usize, bytes: usize) -> Self {
        let max = Usage { count, bytes };
        Self { kind, max }
    }

    /// Checks a change of usage.
    ///
    /// # Errors
    /// `TooMany` if the count or the size grows and ends above its maximum.
    pub(crate) fn check(&self, before: Usage, after: Usage) -> Result<(), SecurityError> {
        let Self { kind, max } = self;
        if after.count > max.count.max(before.count) {
            return Err(SecurityError::TooMany(format!("{} {kind}", max.count)));
        }
        if after.bytes > max.bytes.max(before.bytes) {
            let limit = format!("{} bytes of {kind}", max.bytes);
            return Err(SecurityError::TooMany(limit));
        }
        Ok(())
    }
}

/// Checks the length of a name that will be stored.
///
/// # Errors
/// `Invalid`, naming `field`, if it is longer than [`NAME_BYTES_MAX`].
pub(crate) fn check_name(field: &str, name: &str) -> Result<(), SecurityError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(SecurityError::Invalid(format!(
            "The {field} has {} bytes; at most {NAME_BYTES_MAX} are allowed.",
            name.len()
        )));
    }
    Ok(())
}

pub(crate) fn acl_bytes(acl: &Acl) -> usize {
    acl.name.len() + acl.principal.len() + acl.host.len()
}

pub(crate) fn credential_bytes(user: &str, credential: &Credential) -> usize {
    user.len() + credential.salt.len()
}

pub(crate) fn entity_names(entity: &Entity) -> impl Iterator<Item = &str> {
    let parts = [&entity.user, &entity.client, &entity.ip].into_iter();
    parts.filter_map(|part| match part {
        Some(EntityName::One(name)) => Some(&**name),
        Some(EntityName::Default) | None => None,
    })
}

/// Returns the usage of an entity with these quotas. An entity without quotas is not stored.
pub(crate) fn quota_usage(entity: &Entity, quotas: &Quotas) -> Usage {
    if quotas.is_empty() {
        return Usage::NONE;
    }
    Usage::entry(entity_names(entity).map(str::len).sum())
}

pub(crate) fn token_principals(token: &Token) -> impl Iterator<Item = &str> {
    let principals = [&token.owner, &token.requester].into_iter();
    principals.chain(&token.renewers).map(|name| &**name)
}

pub(crate) fn token_usage(token: &Token) -> Usage {
    Usage::entry(token_principals(token).map(str::len).sum())
}

pub(crate) fn config_usage(configs: &BTreeMap<String, String>) -> Usage {
    Usage::of(configs.iter().map(|(name, value)| name.len() + value.len()))
}

/// Returns the usage of a group or subscription with these values. One without values is not
/// stored.
pub(crate) fn resource_usage(resource: &ConfigResource, values: &Overrides) -> Usage {
    if values.is_empty() {
        return Usage::NONE;
    }

    let mut bytes = resource.name.len() + config_usage(values).bytes;
    if resource.kind == ResourceKind::CLIENT_METRICS
        && let Some(conditions) = values.get("match")
    {
        bytes += client_match::count_regexes(conditions) * client_match::REGEX_BYTES;
    }
    Usage::entry(bytes)
}

pub(crate) fn partition_usage(partitions: i32) -> Usage {
    let count = usize::try_from(partitions).expect("a partition count is positive");
    Usage { count, bytes: 0 }
}
