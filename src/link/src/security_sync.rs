//! Copies ACLs and client quotas from the source, while the link has mirrors.
//!
//! Nothing tells a local entry from a copied one, so an entry is removed only if this process saw the source remove it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tailwater_broker::{Broker, BrokerError};
use tailwater_client::Client;
use tailwater_client_shards::OnShard;
use tailwater_security::{
    Acl, AclFilter, Entity, EntityName, Filter, NamePattern, PatternFilter, QuotaKey, ResourceType,
};
use tailwater_shards::YieldingIterator;

use crate::error::LinkError;
use crate::shard::ShardLink;

/// The most ACLs in one request to the controller.
const ACLS_PER_REQUEST: usize = 256;

/// What the source had at the last sync.
#[derive(Default)]
pub(crate) struct SecuritySync {
    acls: BTreeSet<Acl>,
    quotas: BTreeMap<(Entity, QuotaKey), f64>,
}

impl SecuritySync {
    /// Syncs once. Returns a warning if local ACLs go beyond the source's.
    pub(crate) async fn run(
        &mut self,
        link: &ShardLink,
        client: &mut Client<OnShard>,
    ) -> Result<Option<String>, LinkError> {
        let (Some(routes), image) = (link.routes(), link.broker.image()) else {
            return Ok(None);
        };
        let mirrors = image
            .topics_of_link(&link.name)
            .filter(|it| it.followed().is_some() && routes.source_of(it).is_some());
        let (mirrors, config) = (
            BTreeSet::from_iter(mirrors.map(|it| Arc::clone(&it.name))),
            &routes.source.link,
        );
        if mirrors.is_empty() {
            *self = Self::default();
            return Ok(None);
        }
        if config.syncs_quotas {
            self.sync_quotas(&link.broker, client).await?;
        }
        if !config.syncs_acls {
            return Ok(None);
        }
        let is_copied = |acl: &Acl| match (acl.resource, acl.pattern) {
            (ResourceType::Topic, NamePattern::Prefixed) => mirrors
                .range(Arc::clone(&acl.name)..)
                .next()
                .is_some_and(|it| it.starts_with(&*acl.name)),
            (ResourceType::Topic, _) => &*acl.name == "*" || mirrors.contains(&acl.name),
            // A prefix may apply to a selected group without matching the pattern itself.
            (ResourceType::Group, pattern) => config.groups.as_ref().is_some_and(|it| {
                pattern == NamePattern::Prefixed || &*acl.name == "*" || it.matches(&acl.name)
            }),
            (resource, _) => resource == ResourceType::TransactionalId,
        };
        let wanted = BTreeSet::from_iter(
            client
                .acls()
                .await?
                .into_iter()
                .filter_yielding(is_copied)
                .await,
        );
        let local = BTreeSet::from_iter(
            image
                .security()
                .acls
                .iter()
                .filter_yielding(is_copied)
                .await,
        );
        // Denials come first, so that no permission exists without its exceptions.
        let mut added = Vec::from_iter(wanted.difference(&local).cloned());
        added.sort_by_key(|acl| acl.permission != tailwater_security::Permission::Deny);
        for acls in added.chunks(ACLS_PER_REQUEST) {
            link.broker.create_acls(acls.to_vec()).await?;
        }
        let (removed, extra): (Vec<_>, Vec<_>) = local
            .difference(&wanted)
            .partition(|acl| self.acls.contains(acl));
        for acls in removed.chunks(ACLS_PER_REQUEST) {
            link.broker
                .delete_acls(acls.iter().copied().map(exactly).collect())
                .await?;
        }
        let note = extra.first().map(|acl| {
            format!(
                "local ACLs that the source does not have: {}, such as one of {} on {}",
                extra.len(),
                acl.principal,
                acl.name
            )
        });
        self.acls = wanted;
        Ok(note)
    }

    async fn sync_quotas(
        &mut self,
        broker: &Broker,
        client: &mut Client<OnShard>,
    ) -> Result<(), LinkError> {
        let mut wanted = BTreeMap::new();
        for (parts, quotas) in client.quotas().await? {
            let known = quotas.iter().filter_map(|(name, value)| {
                Some(((entity(&parts)?, QuotaKey::from_name(name)?), *value))
            });
            wanted.extend(known);
        }
        let (image, mut changes) = (broker.image(), BTreeMap::<Entity, Vec<_>>::new());
        let removed = self.quotas.keys().filter(|it| !wanted.contains_key(it));
        for quota @ (entity, key) in wanted.keys().chain(removed) {
            let value = wanted.get(quota);
            if image
                .security()
                .quotas
                .of(entity)
                .and_then(|it| it.get(key))
                != value
            {
                changes
                    .entry(entity.clone())
                    .or_default()
                    .push((key.name().to_owned(), value.copied()));
            }
        }
        if !changes.is_empty() {
            for result in broker
                .alter_quotas(changes.into_iter().collect(), false)
                .await?
            {
                result.map_err(BrokerError::from)?;
            }
        }
        self.quotas = wanted;
        Ok(())
    }
}

fn exactly(acl: &Acl) -> AclFilter {
    AclFilter {
        resource: Filter::One(acl.resource),
        pattern: PatternFilter::One(acl.pattern),
        name: Some(acl.name.clone()),
        principal: Some(acl.principal.clone()),
        host: Some(acl.host.clone()),
        operation: Filter::One(acl.operation),
        permission: Filter::One(acl.permission),
    }
}

/// Converts the parts of a quota entity. Returns `None` if one has an unknown type.
fn entity(parts: &[(String, Option<String>)]) -> Option<Entity> {
    let mut entity = Entity::default();
    for (kind, name) in parts {
        let part = match kind.as_str() {
            "user" => &mut entity.user,
            "client-id" => &mut entity.client,
            "ip" => &mut entity.ip,
            _ => return None,
        };
        *part = Some(
            name.as_deref()
                .map_or(EntityName::Default, |name| EntityName::One(name.into())),
        );
    }
    Some(entity)
}
