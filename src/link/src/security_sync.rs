//! Copies ACLs and client quotas from the source, while the link has mirrors.
//!
//! An entry is removed only if the source once had it. The metadata records that before the entry is copied, so any node
//! can remove it later. A grant on a wildcard or a prefix is narrowed to what is mirrored, and a denial is copied unchanged.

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
    Acl, AclFilter, Entity, EntityName, Filter, PatternFilter, Permission, QuotaKey, ResourceType,
};
use tailwater_shards::{YieldBudget, YieldingIterator};

use crate::acl_scope::{AclScope, Names, WILDCARD, broader, is_broad_grant, matching};
use crate::error::LinkError;
use crate::shard::ShardLink;

/// The most ACLs in one request to the controller.
const ACLS_PER_REQUEST: usize = 256;

/// The longest resource name of an ACL.
const NAME_BYTES_MAX: usize = 1024;

/// Syncs once. Returns warnings about the differences from the source's ACLs.
pub(crate) async fn run(
    link: &ShardLink,
    client: &mut Client<OnShard>,
) -> Result<Vec<String>, LinkError> {
    let (Some(routes), image) = (link.routes(), link.broker.image()) else {
        return Ok(Vec::new());
    };
    let config = &routes.source.link;
    let cluster_id = routes.cluster.id.as_deref();
    let mut mirrors = Names::new();
    let mut former_mirrors = Names::new();
    for topic in image.topics_of_link(&link.name) {
        // A revocation also applies to a mirror that is held.
        if topic
            .followed()
            .is_some_and(|it| *it.cluster_id == *cluster_id.unwrap_or_default())
        {
            mirrors.insert(Arc::clone(&topic.name))
        } else {
            former_mirrors.insert(Arc::clone(&topic.name))
        };
    }
    if mirrors.is_empty() {
        return Ok(Vec::new());
    }
    if config.syncs_quotas {
        sync_quotas(link, client).await?;
    }
    if !config.syncs_acls {
        return Ok(Vec::new());
    }
    let scope = AclScope {
        mirrors,
        group_pattern: config.groups.as_ref(),
        groups: Names::new(),
    };
    let mut sync = AclSync::new(link, scope, client.acls().await?).await;
    let listed = sync.find_groups(client).await;
    let notes = sync.apply(link, &former_mirrors).await?;
    listed.map(|()| notes)
}

/// One round of the ACL sync, with the ACLs that concern the link.
struct AclSync<'a> {
    scope: AclScope<'a>,
    source: BTreeSet<Acl>,
    /// The local ACLs that the link has imported, and the others.
    imported: BTreeSet<Acl>,
    own: BTreeSet<Acl>,
}

impl<'a> AclSync<'a> {
    async fn new(link: &ShardLink, scope: AclScope<'a>, source: Vec<Acl>) -> Self {
        let source = source
            .into_iter()
            .filter_yielding(|it| scope.includes(it))
            .await;
        let image = link.broker.image();
        let mut work = YieldBudget::default();
        let imports = image.link_imports(&link.name, ImportKind::Acls);
        let mut imported = BTreeSet::new();
        let mut own = BTreeSet::new();
        for acl in image.security().acls.iter() {
            work.spend(1).await;
            let is_included = scope.includes(&acl);
            // The grant of a deleted mirror would apply to a local topic with its name.
            let is_dangling = (acl.resource, acl.permission)
                == (ResourceType::Topic, Permission::Allow)
                && image.topic(&acl.name).is_none();
            if (is_included || is_dangling) && imports.contains(&fingerprint(&acl)) {
                imported.insert(acl);
            } else if is_included {
                own.insert(acl);
            }
        }
        Self {
            scope,
            source: BTreeSet::from_iter(source),
            imported,
            own,
        }
    }

    /// Returns the source's broad grants, except those that an operator has also created here.
    fn grants_to_narrow(&self) -> impl Iterator<Item = &Acl> {
        self.source
            .difference(&self.own)
            .filter(|it| is_broad_grant(it))
    }

    /// Sets the groups of the scope. After a failure, they include all that have narrowed grants.
    async fn find_groups(&mut self, client: &mut Client<OnShard>) -> Result<(), LinkError> {
        let is_of_group = |acl: &&Acl| acl.resource == ResourceType::Group;
        let needs_groups = self.grants_to_narrow().any(|it| is_of_group(&it));
        let Some(pattern) = self.scope.group_pattern.filter(|_| needs_groups) else {
            return Ok(());
        };
        // Any user of the source can choose a group's name.
        let is_selected = |name: &Arc<str>| {
            (1..=NAME_BYTES_MAX).contains(&name.len())
                && &**name != WILDCARD
                && pattern.matches(name)
        };
        let narrowed = self.imported.difference(&self.source).filter(is_of_group);
        let known = Names::from_iter(narrowed.map(|it| Arc::clone(&it.name)).filter(is_selected));
        self.scope.groups.clone_from(&known);
        let listed = client
            .list_groups()
            .await?
            .into_iter()
            .map(|it| Arc::<str>::from(it.group));
        let listed = Names::from_iter(listed.filter_yielding(is_selected).await);
        self.scope.groups.extend(listed.iter().cloned());
        // A group is also missing from the list while it has no coordinator.
        for group in known.difference(&listed) {
            if client.fetch_commits(group, None).await?.is_empty() {
                self.scope.groups.remove(group);
            }
        }
        Ok(())
    }

    /// Returns the ACLs to import, or `None` if there are too many.
    async fn wanted(&self) -> Option<BTreeSet<Acl>> {
        let narrowed = self.grants_to_narrow().flat_map(|it| self.scope.narrow(it));
        let unchanged = self.source.iter().filter(|it| !is_broad_grant(it)).cloned();
        let mut wanted = BTreeSet::new();
        let mut work = YieldBudget::default();
        for (index, acl) in narrowed.chain(unchanged).enumerate() {
            work.spend(1).await;
            if index == IMPORTS_MAX {
                return None;
            }
            // After a switchover, narrowed grants must not return to the cluster that has the original.
            if self.imported.contains(&acl) || !is_covered(&acl, &self.own, &mut work).await {
                wanted.insert(acl);
            }
        }
        Some(wanted)
    }

    async fn apply(
        &self,
        link: &ShardLink,
        former_mirrors: &Names,
    ) -> Result<Vec<String>, LinkError> {
        let Some(wanted) = self.wanted().await else {
            self.revoke(link).await?;
            return Err(LinkError::TooManyAcls);
        };
        let (mut denials, grants): (Vec<&Acl>, Vec<&Acl>) = self
            .imported
            .difference(&wanted)
            .partition(|acl| acl.permission == Permission::Deny);
        // A promoted topic keeps its grants, and therefore their exceptions.
        denials.retain(|it| {
            it.resource != ResourceType::Topic || matching(it, former_mirrors).next().is_none()
        });
        // In this order, no permission exists without its exceptions, and a failure to add does not delay a revocation.
        delete_acls(link, &grants).await?;
        record_imports(
            link,
            ImportKind::Acls,
            wanted.iter().chain(denials.iter().copied()),
        )
        .await?;
        let added = wanted
            .difference(&self.imported)
            .filter(|it| !self.own.contains(it));
        let mut added = Vec::from_iter(added.cloned());
        added.sort_by_key(|acl| acl.permission != Permission::Deny);
        for acls in added.chunks(ACLS_PER_REQUEST) {
            link.broker.create_acls(acls.to_vec()).await?;
        }
        delete_acls(link, &denials).await?;
        let extra = self
            .own
            .difference(&self.source)
            .filter(|it| !wanted.contains(it));
        let notes = [
            note("local ACLs that the source does not have", extra),
            note(
                "wildcard or prefix ACLs that apply here only to mirrored topics and groups, and to no transactional ID",
                self.grants_to_narrow(),
            ),
        ];
        Ok(notes.into_iter().flatten().collect())
    }

    /// Removes the imported grants that the source no longer has in any form.
    async fn revoke(&self, link: &ShardLink) -> Result<(), LinkError> {
        let mut revoked = Vec::new();
        let mut work = YieldBudget::default();
        for acl in self.imported.difference(&self.source) {
            if acl.permission == Permission::Allow
                && !is_covered(acl, &self.source, &mut work).await
            {
                revoked.push(acl);
            }
        }
        delete_acls(link, &revoked).await
    }
}

/// Returns whether a broad grant in `acls` narrows to `literal`.
async fn is_covered(literal: &Acl, acls: &BTreeSet<Acl>, work: &mut YieldBudget) -> bool {
    for grant in broader(literal).take_while(|_| !acls.is_empty()) {
        work.spend(1).await;
        if acls.contains(&grant) {
            return true;
        }
    }
    false
}

fn note<'a>(what: &str, mut acls: impl Iterator<Item = &'a Acl>) -> Option<String> {
    let Acl {
        principal, name, ..
    } = acls.next()?;
    Some(format!(
        "{what}: {}, such as one of {principal} on {name}",
        1 + acls.count()
    ))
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
    let image = broker.image();
    let mut changes = BTreeMap::<Entity, Vec<_>>::new();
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
    let mut all = BTreeSet::new();
    let mut work = YieldBudget::default();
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
