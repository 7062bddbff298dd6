//! Copies ACLs and client quotas from the source, while the link has mirrors.
//!
//! An entry is removed only if the source once had it. The metadata records that before the entry is copied, so any node
//! can remove it later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use serde::Serialize;
use tailwater_broker::BrokerError;
use tailwater_client::Client;
use tailwater_client_shards::OnShard;
use tailwater_metadata::link::{IMPORTS_MAX, ImportKind};
use tailwater_metadata::request::MirrorRequest;
use tailwater_security::{
    Acl, AclFilter, Entity, EntityName, Filter, NamePattern, PatternFilter, Permission, QuotaKey,
    ResourceType,
};
use tailwater_shards::{YieldBudget, YieldingIterator};

use crate::error::LinkError;
use crate::shard::ShardLink;

/// The most ACLs in one request to the controller.
const ACLS_PER_REQUEST: usize = 256;

/// Syncs once. Returns a warning if local ACLs go beyond the source's.
pub(crate) async fn run(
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
        return Ok(None);
    }
    if config.syncs_quotas {
        sync_quotas(link, client).await?;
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
    sync_acls(link, &local, &wanted).await
}

async fn sync_acls(
    link: &ShardLink,
    local: &BTreeSet<Acl>,
    wanted: &BTreeSet<Acl>,
) -> Result<Option<String>, LinkError> {
    let imports = link
        .broker
        .image()
        .link_imports(&link.name, ImportKind::Acls);
    let (mut removed, mut extra, mut work) = (Vec::new(), Vec::new(), YieldBudget::default());
    for acl in local.difference(wanted) {
        work.spend(1).await;
        match imports.contains(&fingerprint(acl)) {
            true => removed.push(acl),
            false => extra.push(acl),
        }
    }
    // In this order, no permission exists without its exceptions, and a failure to add does not delay a revocation.
    let (denials, grants): (Vec<&Acl>, Vec<&Acl>) = removed
        .into_iter()
        .partition(|acl| acl.permission == Permission::Deny);
    delete_acls(link, &grants).await?;
    record_imports(
        link,
        ImportKind::Acls,
        wanted.iter().chain(denials.iter().copied()),
    )
    .await?;
    let mut added = Vec::from_iter(wanted.difference(local).cloned());
    added.sort_by_key(|acl| acl.permission != Permission::Deny);
    for acls in added.chunks(ACLS_PER_REQUEST) {
        link.broker.create_acls(acls.to_vec()).await?;
    }
    delete_acls(link, &denials).await?;
    let note = extra.first().map(|acl| {
        format!(
            "local ACLs that the source does not have: {}, such as one of {} on {}",
            extra.len(),
            acl.principal,
            acl.name
        )
    });
    Ok(note)
}

async fn delete_acls(link: &ShardLink, acls: &[&Acl]) -> Result<(), LinkError> {
    for acls in acls.chunks(ACLS_PER_REQUEST) {
        link.broker
            .delete_acls(acls.iter().copied().map(exactly).collect())
            .await?;
    }
    Ok(())
}

async fn sync_quotas(link: &ShardLink, client: &mut Client<OnShard>) -> Result<(), LinkError> {
    let broker = &link.broker;
    let mut wanted = BTreeMap::new();
    for (parts, quotas) in client.quotas().await? {
        let known = quotas.iter().filter_map(|(name, value)| {
            Some(((entity(&parts)?, QuotaKey::from_name(name)?), *value))
        });
        wanted.extend(known);
    }
    let (image, mut changes) = (broker.image(), BTreeMap::<Entity, Vec<_>>::new());
    let imports = image.link_imports(&link.name, ImportKind::Quotas);
    let local = image.security().quotas.iter();
    let removed = local
        .flat_map(|(entity, values)| values.keys().map(move |key| (entity.clone(), *key)))
        .filter_yielding(|it| {
            !wanted.contains_key(it) && imports.contains(&fingerprint(&(&it.0, it.1.name())))
        })
        .await;
    let all = wanted.keys().chain(&removed);
    record_imports(
        link,
        ImportKind::Quotas,
        all.clone().map(|it| (&it.0, it.1.name())),
    )
    .await?;
    for quota @ (entity, key) in all {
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
    Ok(())
}

/// Durably replaces the link's imports of one kind, unless they are unchanged.
async fn record_imports(
    link: &ShardLink,
    kind: ImportKind,
    entries: impl Iterator<Item = impl Serialize>,
) -> Result<(), LinkError> {
    let (mut all, mut work) = (BTreeSet::new(), YieldBudget::default());
    // The controller rejects more than the limit.
    for entry in entries.take(IMPORTS_MAX + 1) {
        work.spend(1).await;
        all.insert(fingerprint(&entry));
    }
    if all != link.broker.image().link_imports(&link.name, kind) {
        let request = MirrorRequest::SetImports(link.name.to_string(), kind, all);
        link.broker.change_mirrors(request).await?;
    }
    Ok(())
}

/// Hashes an entry's JSON. The result is stored, so it must not change between versions.
fn fingerprint(entry: &impl Serialize) -> u64 {
    let json = serde_json::to_vec(entry).expect("an entry is serializable");
    let hash = digest(&SHA256, &json);
    u64::from_be_bytes(*hash.as_ref().first_chunk().expect("a hash has 32 bytes"))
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
