//! Limits on what clients can store in metadata, which every shard holds in memory and every
//! checkpoint copies.
//!
//! The controller checks them when a change is requested, never during replay, so a data directory
//! that exceeds a limit still starts. A change that adds nothing is always allowed. Sizes count the
//! bytes that a client chooses; the fixed overhead of an entry is bounded by the entry count.
//! (docs/security.md)

use std::collections::BTreeMap;

use tailwater_security::{Acl, Credential, Entity, EntityName, Token};

use super::SecurityError;

/// The longest principal, user name, client id, host or ACL resource name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 1_024;
/// The most renewers of one delegation token.
pub(crate) const RENEWERS_MAX: usize = 100;
/// The most bytes of all principals in one delegation token.
pub(crate) const TOKEN_BYTES_MAX: usize = 16 << 10;

pub(crate) const ACLS: Limit = Limit::new("ACLs", 500_000, 64 << 20);
pub(crate) const CREDENTIALS: Limit = Limit::new("SCRAM credentials", 100_000, 16 << 20);
pub(crate) const QUOTAS: Limit = Limit::new("quota entities", 100_000, 16 << 20);
pub(crate) const TOKENS: Limit = Limit::new("delegation tokens", 10_000, 32 << 20);
/// The limit on one owner's delegation tokens. Any authenticated user may create tokens, so each
/// gets only a fraction of [`TOKENS`].
pub(crate) const TOKENS_PER_OWNER: Limit = Limit::new("delegation tokens per owner", 500, 1 << 20);
/// The limit on one requester's delegation tokens. It is larger than [`TOKENS_PER_OWNER`], because
/// a job scheduler requests tokens on behalf of many owners (KIP-373).
pub(crate) const TOKENS_PER_REQUESTER: Limit =
    Limit::new("delegation tokens per requester", 2_500, 4 << 20);
/// The limit on dynamic broker configs. It applies separately to the cluster-wide defaults and to
/// this broker's values.
pub(crate) const BROKER_CONFIGS: Limit = Limit::new("dynamic broker configs", 1_000, 256 << 10);
pub(crate) const RESOURCE_CONFIGS: Limit = Limit::new("configured groups", 100_000, 16 << 20);
/// The most client metrics subscriptions. The limit is low because each new client is matched
/// against every subscription.
pub(crate) const SUBSCRIPTIONS_MAX: usize = 32;
/// The most bytes of config names and values over all topics.
pub(crate) const TOPIC_CONFIG_BYTES_MAX: usize = 64 << 20;

/// The count and total size of one kind of stored metadata, such as ACLs or delegation tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) count: usize,
    pub(crate) bytes: usize,
}

impl Usage {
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

/// The maximum [`Usage`] of one kind of entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    kind: &'static str,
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

pub(crate) fn entity_bytes(entity: &Entity) -> usize {
    entity_names(entity).map(str::len).sum()
}

pub(crate) fn token_principals(token: &Token) -> impl Iterator<Item = &str> {
    let principals = [&token.owner, &token.requester].into_iter();
    principals.chain(&token.renewers).map(|name| &**name)
}

pub(crate) fn token_bytes(token: &Token) -> usize {
    token_principals(token).map(str::len).sum()
}

pub(crate) fn config_usage(configs: &BTreeMap<String, String>) -> Usage {
    Usage::of(configs.iter().map(|(name, value)| name.len() + value.len()))
}
