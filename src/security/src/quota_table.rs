//! The configured quotas of users, client IDs and IP addresses, with defaults and precedence
//! (KIP-55, KIP-599, KIP-612).
//!
//! [`QuotaTable::of_client`] and [`QuotaTable::of_address`] find the most specific quota that
//! applies to a connection. The table holds only the limits; `quota.rs` tracks the usage.

use std::collections::BTreeMap;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync as Map;
use serde::{Deserialize, Serialize};

/// A quota type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaKey {
    /// Record bytes produced per second.
    Produce,
    /// Record bytes fetched per second.
    Fetch,
    /// Request processing time, as a percentage of one CPU.
    Request,
    /// Partitions created and deleted per second.
    Mutation,
    /// New connections per second from one IP address.
    Connection,
}

impl QuotaKey {
    /// All quota types.
    pub const ALL: [Self; 5] = [
        Self::Produce,
        Self::Fetch,
        Self::Request,
        Self::Mutation,
        Self::Connection,
    ];

    /// Returns Kafka's name for the quota.
    pub fn name(self) -> &'static str {
        match self {
            Self::Produce => "producer_byte_rate",
            Self::Fetch => "consumer_byte_rate",
            Self::Request => "request_percentage",
            Self::Mutation => "controller_mutation_rate",
            Self::Connection => "connection_creation_rate",
        }
    }

    /// Parses Kafka's name for a quota.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|key| key.name() == name)
    }

    /// Returns whether the quota applies to IP addresses rather than to users and client IDs.
    pub fn is_of_addresses(self) -> bool {
        self == Self::Connection
    }
}

/// The name of a user, client ID or IP address in a quota entity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EntityName {
    /// The default, which applies to every name without its own quota.
    Default,
    /// A specific name.
    One(Arc<str>),
}

/// A quota entity: either an IP address, or a user, a client ID or both.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entity {
    /// The user's name.
    pub user: Option<EntityName>,
    /// The client ID.
    pub client: Option<EntityName>,
    /// The IP address.
    pub ip: Option<EntityName>,
}

/// The quotas of an entity.
pub(crate) type Quotas = BTreeMap<QuotaKey, f64>;

/// The quota that applies to a client.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedQuota {
    /// The entity that the usage is accounted to. All its connections share the quota.
    pub sharing: Entity,
    /// The limit, in the unit of the [`QuotaKey`].
    pub rate: f64,
}

/// All quotas. Cheap to clone.
#[derive(Clone, Debug)]
pub struct QuotaTable(Map<Entity, Arc<Quotas>>);

impl Default for QuotaTable {
    fn default() -> Self {
        Self(Map::new_sync())
    }
}

impl QuotaTable {
    /// Returns whether no quota is configured.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the entities and their quotas.
    pub fn iter(&self) -> impl Iterator<Item = (&Entity, &Quotas)> {
        self.0.iter().map(|(entity, quotas)| (entity, &**quotas))
    }

    /// Returns the quotas configured for exactly this entity, ignoring defaults.
    pub fn of(&self, entity: &Entity) -> Option<&Quotas> {
        self.0.get(entity).map(|quotas| &**quotas)
    }

    /// Replaces the entity's quotas. An empty map removes the entity.
    pub fn set(&mut self, entity: Entity, quotas: Quotas) {
        if quotas.is_empty() {
            self.0.remove_mut(&entity);
        } else {
            self.0.insert_mut(entity, Arc::new(quotas))
        }
    }

    /// Returns the most specific quota that applies to this user and client ID.
    pub fn of_client(&self, key: QuotaKey, user: &str, client: &str) -> Option<AppliedQuota> {
        if self.is_empty() {
            return None;
        }

        // Try the entities in Kafka's order of precedence. Each is a user and a client ID, and
        // `None` means that the entity does not have that part.
        let own = |name: &str| Some(EntityName::One(Arc::from(name)));
        let default = || Some(EntityName::Default);
        let candidates = [
            (own(user), own(client)),
            (own(user), default()),
            (own(user), None),
            (default(), own(client)),
            (default(), default()),
            (default(), None),
            (None, own(client)),
            (None, default()),
        ];
        candidates.into_iter().find_map(|(of_user, of_client)| {
            // A default quota applies to each name separately, so usage is accounted to the actual
            // names.
            let sharing = Entity {
                user: of_user.as_ref().and_then(|_| own(user)),
                client: of_client.as_ref().and_then(|_| own(client)),
                ip: None,
            };
            let entity = Entity {
                user: of_user,
                client: of_client,
                ip: None,
            };
            let quota = self.of(&entity)?.get(&key)?;
            Some(AppliedQuota {
                sharing,
                rate: *quota,
            })
        })
    }

    /// Returns the quota that the connections of an [`AppliedQuota::sharing`] entity share, if it
    /// still has one.
    pub fn of_sharing(&self, key: QuotaKey, sharing: &Entity) -> Option<f64> {
        let own_or_default =
            |name: &Option<EntityName>| [name.clone(), name.as_ref().map(|_| EntityName::Default)];

        // Try the entities in order of precedence.
        for user in own_or_default(&sharing.user) {
            for client in own_or_default(&sharing.client) {
                let entity = Entity {
                    user: user.clone(),
                    client,
                    ip: None,
                };
                if let Some(rate) = self.of(&entity).and_then(|quotas| quotas.get(&key)) {
                    return Some(*rate);
                }
            }
        }
        None
    }

    /// Returns the connection rate quota of an IP address, or else the default.
    pub fn of_address(&self, ip: &str) -> Option<f64> {
        let own = EntityName::One(Arc::from(ip));
        [own, EntityName::Default].into_iter().find_map(|ip| {
            let entity = Entity {
                ip: Some(ip),
                ..Entity::default()
            };
            self.of(&entity)?.get(&QuotaKey::Connection).copied()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(name: &str) -> Option<EntityName> {
        Some(match name {
            "*" => EntityName::Default,
            name => EntityName::One(Arc::from(name)),
        })
    }

    fn entity(user: Option<&str>, client: Option<&str>) -> Entity {
        Entity {
            user: user.and_then(one),
            client: client.and_then(one),
            ip: None,
        }
    }

    #[test]
    fn most_specific_quota_applies() {
        let mut table = QuotaTable::default();
        assert_eq!(table.of_client(QuotaKey::Produce, "a", "c"), None);
        let order = [
            entity(None, Some("*")),
            entity(None, Some("c")),
            entity(Some("*"), None),
            entity(Some("*"), Some("*")),
            entity(Some("*"), Some("c")),
            entity(Some("a"), None),
            entity(Some("a"), Some("*")),
            entity(Some("a"), Some("c")),
        ];
        for (rate, of) in (1..).zip(&order) {
            let rate = f64::from(rate);
            table.set(of.clone(), Quotas::from([(QuotaKey::Produce, rate)]));
            let sharing = entity(
                of.user.as_ref().map(|_| "a"),
                of.client.as_ref().map(|_| "c"),
            );
            assert_eq!(table.of_sharing(QuotaKey::Produce, &sharing), Some(rate));
            let found = table.of_client(QuotaKey::Produce, "a", "c");
            assert_eq!(found, Some(AppliedQuota { sharing, rate }));
        }
        assert_eq!(table.of_client(QuotaKey::Fetch, "a", "c"), None);
        for entity in order {
            table.set(entity, Quotas::new());
        }
        assert!(table.is_empty());
    }
}
