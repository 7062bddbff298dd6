//! Copies ACLs and client quotas from a link's *source*, the cluster whose topics it mirrors. The
//! metadata sync calls [`run`] in each round, on one node. Nothing is copied unless the link has
//! mirrors.
//!
//! A copied entry is an *import*. Only imports are ever removed, so the operator's own entries are
//! safe. The metadata records an import's *fingerprint* (a hash) before the entry is created, so
//! that any node can remove it later.
//!
//! A *broad* grant, on a wildcard or a prefix, would also open local topics. It is *narrowed* to
//! one literal grant for each mirrored name: with mirrors `a1` and `a2`, "read `a*`" becomes "read
//! `a1`" and "read `a2`". A denial is copied unchanged. With a topic prefix, all this applies to
//! the ACLs after their topic names have been mapped to the local ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use serde::Serialize;
use tailwater_broker::BrokerError;
use tailwater_client::{Client, Coordinators};
use tailwater_client_shards::OnShard;
use tailwater_metadata::link::{IMPORTS_MAX, ImportKind, TopicPrefixes};
use tailwater_metadata::request::MirrorRequest;
use tailwater_metadata::{QuotaAlteration, Requester};
use tailwater_security::{
    Acl, AclFilter, Entity, EntityName, Filter, PatternFilter, Permission, QuotaKey, ResourceType,
    is_reserved_topic,
};
use tailwater_shards::{YieldBudget, YieldingIterator};

use crate::acl_scope::{AclScope, Names, WILDCARD, broader, is_broad_grant, matching, rename};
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
    let Some(routes) = link.routes() else {
        return Ok(Vec::new());
    };
    let image = link.broker.image();
    let config = &routes.source.link;
    let cluster_id = routes.cluster.id.as_deref().unwrap_or_default();

    // A mirror that has stopped and waits for an operator still counts as current, so that
    // revocations apply to it.
    let mut mirrors = Names::new();
    let mut former_mirrors = Names::new();
    for topic in image.topics_of_link(&link.name) {
        let is_current = topic
            .followed()
            .is_some_and(|origin| *origin.cluster_id == *cluster_id);
        if is_current {
            mirrors.insert(Arc::clone(&topic.name));
        } else {
            former_mirrors.insert(Arc::clone(&topic.name));
        }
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

    // Apply the ACLs even if the groups cannot be listed, and report that failure afterwards.
    let source_acls = to_local_names(client.acls().await?, &config.prefixes, &mirrors).await;
    let scope = AclScope {
        mirrors,
        group_pattern: config.groups.as_ref(),
        groups: Names::new(),
    };
    let mut sync = AclSync::new(link, scope, source_acls).await;
    let listed = sync.find_groups(client).await;
    let notes = sync.apply(link, &former_mirrors).await?;
    listed.map(|()| notes)
}

/// Rewrites the source's ACLs for the names that its topics have in this cluster.
async fn to_local_names(acls: Vec<Acl>, prefixes: &TopicPrefixes, mirrors: &Names) -> Vec<Acl> {
    if prefixes.is_empty() {
        return acls;
    }

    let reserved = mirrors.iter().filter(|name| is_reserved_topic(name));
    let reserved = Names::from_iter(reserved.cloned());
    let mut renamed = Vec::new();
    let mut work = YieldBudget::default();
    for acl in acls {
        work.spend(1).await;
        renamed.extend(rename(acl, prefixes, &reserved));
    }
    renamed
}

/// One round of the ACL sync, with the ACLs that concern the link.
struct AclSync<'a> {
    scope: AclScope<'a>,
    source: BTreeSet<Acl>,
    /// The local ACLs that the link has imported.
    imported: BTreeSet<Acl>,
    /// The local ACLs that an operator has created.
    operator_acls: BTreeSet<Acl>,
}

impl<'a> AclSync<'a> {
    async fn new(link: &ShardLink, scope: AclScope<'a>, source: Vec<Acl>) -> Self {
        let source = source
            .into_iter()
            .filter_yielding(|acl| scope.includes(acl))
            .await;

        // Divide the local ACLs into imports and the operator's own.
        let image = link.broker.image();
        let mut work = YieldBudget::default();
        let imports = image.link_imports(&link.name, ImportKind::Acls);
        let mut imported = BTreeSet::new();
        let mut operator_acls = BTreeSet::new();
        for acl in image.security().acls.iter() {
            work.spend(1).await;
            let is_included = scope.includes(&acl);
            // Also track the grant of a deleted mirror, which would apply to a new local topic with
            // its name.
            let is_dangling = acl.resource == ResourceType::Topic
                && acl.permission == Permission::Allow
                && image.topic(&acl.name).is_none();
            if (is_included || is_dangling) && imports.contains(&fingerprint(&acl)) {
                imported.insert(acl);
            } else if is_included {
                operator_acls.insert(acl);
            }
        }
        Self {
            scope,
            source: BTreeSet::from_iter(source),
            imported,
            operator_acls,
        }
    }

    /// Returns the source's broad grants, except those that an operator has also created here.
    fn grants_to_narrow(&self) -> impl Iterator<Item = &Acl> {
        self.source
            .difference(&self.operator_acls)
            .filter(|acl| is_broad_grant(acl))
    }

    /// Finds the groups to which broad grants are narrowed. If that fails, the scope keeps every
    /// group that already has narrowed grants, so that none is revoked by mistake.
    async fn find_groups(&mut self, client: &mut Client<OnShard>) -> Result<(), LinkError> {
        let is_of_group = |acl: &&Acl| acl.resource == ResourceType::Group;
        let needs_groups = self.grants_to_narrow().any(|acl| is_of_group(&acl));
        let Some(pattern) = self.scope.group_pattern.filter(|_| needs_groups) else {
            return Ok(());
        };

        // Any user of the source can choose a group's name, so exclude names that an ACL cannot
        // have or that would act as a wildcard.
        let is_selected = |name: &Arc<str>| {
            (1..=NAME_BYTES_MAX).contains(&name.len())
                && &**name != WILDCARD
                && pattern.matches(name)
        };

        let narrowed = self.imported.difference(&self.source).filter(is_of_group);
        let known = Names::from_iter(
            narrowed
                .map(|acl| Arc::clone(&acl.name))
                .filter(is_selected),
        );
        self.scope.groups.clone_from(&known);

        let listed = client
            .list_groups()
            .await?
            .into_iter()
            .map(|listing| Arc::<str>::from(listing.group));
        let listed = Names::from_iter(listed.filter_yielding(is_selected).await);
        self.scope.groups.extend(listed.iter().cloned());

        // A known group is also missing from the list while it has no coordinator. Drop it only if
        // it has no offsets either.
        let unlisted = known.difference(&listed);
        let unlisted = Coordinators::from_iter(unlisted.map(|name| (name.to_string(), None)));
        let mut without_commits = Coordinators::new();
        for (group, commits) in client.commits_of(&unlisted, None).await? {
            if commits?.is_empty() {
                without_commits.insert(group, None);
            }
        }
        for (group, start_offsets) in client.start_offsets_of(&without_commits).await? {
            if start_offsets?.is_empty() {
                self.scope.groups.remove(group.as_str());
            }
        }
        Ok(())
    }

    /// Returns the ACLs to import, or `None` if there are too many.
    async fn wanted(&self) -> Option<BTreeSet<Acl>> {
        let narrowed = self
            .grants_to_narrow()
            .flat_map(|grant| self.scope.narrow(grant));
        let unchanged = self
            .source
            .iter()
            .filter(|acl| !is_broad_grant(acl))
            .cloned();

        let mut wanted = BTreeSet::new();
        let mut work = YieldBudget::default();
        for (index, acl) in narrowed.chain(unchanged).enumerate() {
            work.spend(1).await;
            if index == IMPORTS_MAX {
                return None;
            }
            // Skip a grant that one of the operator's broad grants covers already. After a
            // switchover, the other cluster is the source, and its narrowed grants would otherwise
            // be copied back here.
            if self.imported.contains(&acl)
                || !is_covered(&acl, &self.operator_acls, &mut work).await
            {
                wanted.insert(acl);
            }
        }
        Some(wanted)
    }

    /// Makes the imported ACLs match the source's. Returns warnings about the remaining
    /// differences.
    async fn apply(
        &self,
        link: &ShardLink,
        former_mirrors: &Names,
    ) -> Result<Vec<String>, LinkError> {
        // With too many ACLs, add nothing, but still apply the source's revocations.
        let Some(wanted) = self.wanted().await else {
            self.revoke(link).await?;
            return Err(LinkError::TooManyAcls);
        };

        // Find the imports that are no longer wanted.
        let (mut denials, grants): (Vec<&Acl>, Vec<&Acl>) = self
            .imported
            .difference(&wanted)
            .partition(|acl| acl.permission == Permission::Deny);
        // Keep the denials of a former mirror, which has been made writable. Such a topic keeps its
        // imported grants, and the denials are the exceptions to those grants.
        denials.retain(|denial| {
            denial.resource != ResourceType::Topic
                || matching(denial, former_mirrors).next().is_none()
        });

        // The order matters: revoke grants, add denials, add grants, and remove denials last. That
        // way no grant ever exists without its exceptions, and a failure to add does not delay a
        // revocation.
        delete_acls(link, &grants).await?;
        record_imports(
            link,
            ImportKind::Acls,
            wanted.iter().chain(denials.iter().copied()),
        )
        .await?;
        let added = wanted
            .difference(&self.imported)
            .filter(|acl| !self.operator_acls.contains(acl));
        let mut added = Vec::from_iter(added.cloned());
        added.sort_by_key(|acl| acl.permission != Permission::Deny);
        for acls in added.chunks(ACLS_PER_REQUEST) {
            link.broker.create_acls(acls.to_vec()).await?;
        }
        delete_acls(link, &denials).await?;

        let extra = self
            .operator_acls
            .difference(&self.source)
            .filter(|acl| !wanted.contains(acl));
        let unmatchable = wanted
            .iter()
            .filter(|acl| acl.permission == Permission::Deny && acl.check_matchable().is_err());
        let notes = [
            note("copied deny ACLs that match nothing here", unmatchable),
            note("local ACLs that the source does not have", extra),
            note(
                "wildcard or prefix ACLs that apply here only to mirrored topics and groups, and \
                 to no transactional ID",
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

/// Describes `acls` by their number and one example, or returns `None` if there are none.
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

/// Makes the imported quotas match the source's.
async fn sync_quotas(link: &ShardLink, client: &mut Client<OnShard>) -> Result<(), LinkError> {
    // Read the source's quotas, without the entity types and keys that this broker does not know.
    let mut wanted = BTreeMap::new();
    for (parts, quotas) in client.quotas().await? {
        let Some(entity) = entity(&parts) else {
            continue;
        };
        for (name, value) in &quotas {
            if let Some(key) = QuotaKey::from_name(name) {
                wanted.insert((entity.clone(), key), *value);
            }
        }
    }

    // Find the imports that the source no longer has.
    let image = link.broker.image();
    let local = &image.security().quotas;
    let imports = image.link_imports(&link.name, ImportKind::Quotas);
    let removed = local
        .iter()
        .flat_map(|(entity, values)| values.keys().map(move |key| (entity.clone(), *key)))
        .filter_yielding(|quota| {
            let (entity, key) = quota;
            !wanted.contains_key(quota) && imports.contains(&fingerprint(&(entity, key.name())))
        })
        .await;

    // The removed quotas stay recorded as imports until a later round sees that they are gone.
    let all = wanted.keys().chain(&removed);
    let entries = all.clone().map(|(entity, key)| (entity, key.name()));
    record_imports(link, ImportKind::Quotas, entries).await?;

    let mut changes = BTreeMap::<Entity, Vec<_>>::new();
    for quota in all {
        let (entity, key) = quota;
        let value = wanted.get(quota);
        if local.of(entity).and_then(|values| values.get(key)) != value {
            let change = (key.name().to_owned(), value.copied());
            changes.entry(entity.clone()).or_default().push(change);
        }
    }
    if changes.is_empty() {
        return Ok(());
    }

    let validate_only = false;
    let alterations = changes
        .into_iter()
        .map(|(entity, quotas)| QuotaAlteration { entity, quotas })
        .collect();
    for result in link
        .broker
        .alter_quotas(Requester::Administrator, alterations, validate_only)
        .await?
    {
        result.map_err(BrokerError::from)?;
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
    // One entry beyond the limit is enough for the controller to reject the request.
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

/// Returns a filter that matches only `acl`.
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
