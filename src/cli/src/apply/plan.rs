//! Computes the changes that make a cluster match a file.
//!
//! [`Plan::new`] compares the file's brokers, topics, quotas and ACLs with the cluster's state,
//! without any I/O. The other sections have their own modules, which add to the plan afterwards.
//! Whatever the file does not list is removed only when *pruning* (`--prune`).

use std::collections::{BTreeMap, BTreeSet};

use tailwater_client::security::site::site_of_user;
use tailwater_client::security::{Acl, Operation, Permission, ResourceType};
use tailwater_client::{ConfigChange, ConfigResource, DescribedConfigs, NewTopic, QuotaEntity};
use tailwater_metadata::config::PROTECTION_CONFIG;
use tailwater_terminal::counted;

use super::change::{Action, Change};
use super::file::{DEFAULT, Scalar, TopicEntry, Values};
use super::lockout::may_lock_out;
use super::spec::{Limits, Problem, Spec, to_path};
use super::state::{ClusterState, TopicState, managed_values};
use super::users::is_generated;
use crate::acls::{check_new, format_acl};
use crate::configs::is_broker_key;
use crate::quotas::short_name;

/// The changes in the order in which they are applied, and the reasons not to apply them.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) changes: Vec<Change>,
    pub(super) problems: Vec<Problem>,
    /// Whether one of the problems is a missing permission.
    pub(super) is_denied: bool,
    /// The problem that `--allow-lockout` overrides.
    pub(super) lockout: Option<Problem>,
    prunes: bool,
}

/// Returns whether two configuration values are equal. Brokers normalize lists, fractions and
/// booleans.
pub(super) fn is_same_value(a: &str, b: &str) -> bool {
    let is_same_item = |(a, b): (&str, &str)| match (a.trim(), b.trim()) {
        (a, b) if a == b => true,
        (a, b) if ["true", "false"].contains(&&*a.to_lowercase()) => a.eq_ignore_ascii_case(b),
        // Large integers that differ can be equal as floats.
        (a, b) => match (a.parse::<i64>(), b.parse::<i64>()) {
            (Ok(a), Ok(b)) => a == b,
            _ => matches!((a.parse::<f64>(), b.parse::<f64>()), (Ok(a), Ok(b)) if a == b),
        },
    };
    a.split(',').count() == b.split(',').count() && a.split(',').zip(b.split(',')).all(is_same_item)
}

/// Formats a changed value as `key: old -> new`.
pub(super) fn transition(key: &str, old: Option<&str>, new: Option<&str>) -> String {
    format!(
        "{key}: {} -> {}",
        old.unwrap_or("(unset)"),
        new.unwrap_or("(unset)")
    )
}

/// Returns whether a user belongs to an *edge site*, a remote installation that forwards its
/// records to this cluster. `tailwater fleet` manages the ACLs and quotas of such users.
fn is_site(user: Option<&str>) -> bool {
    user.is_some_and(|name| site_of_user(name).is_some())
}

/// A configuration value that differs between the cluster and the file. `None` means unset.
struct ConfigDifference<'a> {
    key: &'a str,
    old: Option<&'a str>,
    new: Option<&'a str>,
}

impl Plan {
    /// Compares a file with a cluster. `caller` is the principal of this client, if it is known.
    pub(super) fn new(
        spec: &Spec,
        state: &ClusterState,
        prunes: bool,
        caller: Option<&str>,
    ) -> Self {
        let mut plan = Self {
            prunes,
            ..Self::default()
        };

        if let Some(brokers) = &spec.brokers {
            plan.brokers(brokers, state);
        }
        for (name, topic) in spec.topics.iter().flatten() {
            match state.topics.get(name) {
                Some(current) => plan.plan_existing_topic(name, topic, current),
                None => plan.plan_new_topic(name, topic),
            }
        }
        if let Some(quotas) = &spec.quotas {
            plan.quotas(quotas, state);
        }

        if prunes && let Some(topics) = &spec.topics {
            // By convention, other programs' internal topics start with an underscore, like
            // `_schemas`.
            for name in state
                .topics
                .keys()
                .filter(|name| !topics.contains_key(*name) && !name.starts_with('_'))
            {
                plan.changes.push(Change::new(
                    Action::DeleteTopic(name.clone()),
                    Vec::new(),
                    Vec::new(),
                ));
            }
        }

        // ACLs come last, because they can take away a permission that another change needs.
        match (&spec.acls, &state.acls) {
            (Some(desired), Some(current)) => plan.acls(desired, current, caller),
            (Some(desired), None) if !desired.is_empty() => {
                let message =
                    "the cluster has no authorizer: enable it, or remove `acls` from the file";
                plan.problems
                    .push(Problem::new(&["acls"], message.to_owned()));
            }
            _ => {}
        }
        plan
    }

    /// Returns the topics that the plan deletes.
    pub(super) fn deleted_topics(&self) -> Vec<&str> {
        let names = self
            .changes
            .iter()
            .filter_map(|change| match &change.action {
                Action::DeleteTopic(name) => Some(name.as_str()),
                _ => None,
            });
        names.collect()
    }

    /// Cancels the planned deletion of each topic for which `is_kept` returns true.
    pub(super) fn keep_topics(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.changes
            .retain(|change| !matches!(&change.action, Action::DeleteTopic(name) if is_kept(name)));
    }

    fn plan_new_topic(&mut self, name: &str, topic: &TopicEntry) {
        let configs = topic
            .configs
            .iter()
            .map(|(key, Scalar(value))| (key.clone(), value.clone()));
        let new = NewTopic {
            name: name.to_owned(),
            partitions: topic.partitions,
            replicas: topic.replication_factor,
            configs: configs.collect(),
        };

        let mut details = Vec::new();
        if let Some(count) = new.partitions {
            details.push(format!("partitions: {count}"));
        }
        if let Some(count) = new.replicas {
            details.push(format!("replication_factor: {count}"));
        }
        for (key, value) in &new.configs {
            details.push(format!("{key}: {value}"));
        }

        self.changes.push(Change::new(
            Action::CreateTopic(new),
            details,
            to_path(&["topics", name]),
        ));
    }

    fn plan_existing_topic(&mut self, name: &str, topic: &TopicEntry, current: &TopicState) {
        // The partition count can only grow.
        let path = ["topics", name, "partitions"];
        match topic.partitions {
            Some(count) if count > current.partitions => {
                let details = vec![format!("partitions: {} -> {count}", current.partitions)];
                self.changes.push(Change::new(
                    Action::AddPartitions(name.to_owned(), count),
                    details,
                    to_path(&path),
                ));
            }
            Some(count) if count < current.partitions => {
                let message = format!(
                    "topic {name} has {}, and partitions cannot be removed: keep that count, or \
                     produce its records to a new topic",
                    counted(current.partitions, "partition")
                );
                self.problems.push(Problem::new(&path, message));
            }
            _ => {}
        }

        // The replication factor cannot be changed here.
        if let Some(count) = topic
            .replication_factor
            .filter(|count| *count != current.replication_factor)
        {
            let message = format!(
                "topic {name} has replication factor {}, and apply does not move replicas: first \
                 run `tailwater cluster rebalance --replication-factor {count}` for all topics, \
                 or kafka-reassign-partitions for this one",
                current.replication_factor
            );
            self.problems.push(Problem::new(
                &["topics", name, "replication_factor"],
                message,
            ));
        }

        let resource = ConfigResource::Topic(name.to_owned());
        self.configs(
            &resource,
            &topic.configs,
            &current.configs,
            &["topics", name],
        );
    }

    /// Plans the dynamic configuration of each broker and of the cluster default.
    fn brokers(&mut self, desired: &BTreeMap<ConfigResource, Values>, state: &ClusterState) {
        let name = |resource: &ConfigResource| match resource {
            ConfigResource::Broker(id) => id.to_string(),
            _ => DEFAULT.to_owned(),
        };

        // Check that the file names only running brokers and known keys.
        for (resource, values) in desired {
            if !state.brokers.contains_key(resource) {
                let message =
                    format!("{resource} is not running: start it, or remove it from the file");
                self.problems
                    .push(Problem::new(&["brokers", &name(resource)], message));
            }
            let is_known = |key: &str| {
                state
                    .brokers
                    .values()
                    .any(|entries| is_broker_key(key, entries))
            };
            for key in values.keys().filter(|key| !is_known(key)) {
                let message = format!(
                    "unknown broker configuration `{key}`: see `tailwater configs describe --all`"
                );
                self.problems
                    .push(Problem::new(&["brokers", &name(resource), key], message));
            }
        }

        let nothing = Values::new();
        for (resource, current) in &state.brokers {
            let values = desired.get(resource).unwrap_or(&nothing);
            self.configs(resource, values, current, &["brokers", &name(resource)]);
        }
    }

    /// Adds one atomic change of a resource's configuration.
    fn configs(
        &mut self,
        resource: &ConfigResource,
        desired: &Values,
        current: &DescribedConfigs,
        path: &[&str],
    ) {
        // Find the values to set.
        let mut differences = Vec::new();
        for (key, Scalar(new)) in desired {
            let old = current
                .get(key)
                .and_then(|entry| entry.override_value.as_deref());
            if !old.is_some_and(|old| is_same_value(old, new)) {
                differences.push(ConfigDifference {
                    key,
                    old,
                    new: Some(new),
                });
            }
        }

        // When pruning, also find the values to remove.
        for (key, old) in managed_values(resource, current) {
            // Kafka sets this default itself, and rejects its removal (KIP-966).
            let is_required =
                *resource == ConfigResource::ClusterDefault && key == "min.insync.replicas";
            // Only an explicit `false` lifts a protection.
            let is_protection = key == PROTECTION_CONFIG && old == "true";
            if self.prunes && !is_required && !is_protection && !desired.contains_key(key) {
                differences.push(ConfigDifference {
                    key,
                    old: Some(old),
                    new: None,
                });
            }
        }
        if differences.is_empty() {
            return;
        }

        let changes = differences
            .iter()
            .map(|ConfigDifference { key, new, .. }| match new {
                Some(new) => ConfigChange::Set((*key).to_owned(), (*new).to_owned()),
                None => ConfigChange::Reset((*key).to_owned()),
            });
        let details = differences
            .iter()
            .map(|ConfigDifference { key, old, new }| transition(key, *old, *new));
        let action = Action::AlterConfigs(resource.clone(), changes.collect());
        self.changes
            .push(Change::new(action, details.collect(), to_path(path)));
    }

    /// Plans the quotas of all entities.
    fn quotas(&mut self, desired: &[(QuotaEntity, Limits)], state: &ClusterState) {
        let nothing = Limits::new();
        for (index, (entity, limits)) in desired.iter().enumerate() {
            let current = state.quotas.get(entity).unwrap_or(&nothing);
            self.limits(entity, limits, current, &["quotas", &index.to_string()]);
        }

        // Compare the unlisted entities with empty limits, which removes their quotas when pruning.
        let listed: BTreeSet<&QuotaEntity> = desired.iter().map(|(entity, _)| entity).collect();
        for (entity, current) in &state.quotas {
            let belongs_to_site = entity
                .iter()
                .any(|(kind, name)| kind == "user" && is_site(name.as_deref()));
            if !listed.contains(entity) && !belongs_to_site {
                self.limits(entity, &nothing, current, &[]);
            }
        }
    }

    /// Adds one change with all quotas of an entity that differ.
    fn limits(&mut self, entity: &QuotaEntity, desired: &Limits, current: &Limits, path: &[&str]) {
        let mut changes = Vec::new();
        let mut details = Vec::new();
        for key in desired
            .keys()
            .chain(current.keys())
            .collect::<BTreeSet<_>>()
        {
            let old = current.get(key);
            let new = desired.get(key);
            if old != new && (new.is_some() || self.prunes) {
                changes.push((key.clone(), new.copied()));
                let old = old.map(f64::to_string);
                let new = new.map(f64::to_string);
                details.push(transition(short_name(key), old.as_deref(), new.as_deref()));
            }
        }

        if !changes.is_empty() {
            let action = Action::AlterQuotas(entity.clone(), changes);
            self.changes
                .push(Change::new(action, details, to_path(path)));
        }
    }

    /// Plans the ACL changes in a safe order.
    ///
    /// Additions come before removals, so that a replaced ACL leaves no gap. Deny ACLs are added
    /// first and removed last, so that they are in place while the allow ACLs change.
    fn acls(&mut self, desired: &[Acl], current: &BTreeSet<Acl>, caller: Option<&str>) {
        let mut after: BTreeSet<Acl> = desired.iter().cloned().collect();
        let mut added: Vec<Acl> = after.difference(current).cloned().collect();
        let mut removed: Vec<Acl> = current.difference(&after).cloned().collect();

        // Keep the unlisted ACLs unless pruning. Always keep the ACLs of edge sites, and the allow
        // ACLs of the users that Tailwater has generated itself, such as the user of its services.
        let is_kept = |acl: &mut Acl| {
            let user = acl.principal.strip_prefix("User:");
            !self.prunes
                || is_site(user)
                || acl.permission == Permission::Allow && user.is_some_and(is_generated)
        };
        after.extend(removed.extract_if(.., is_kept));

        // The first ACL on the cluster denies everyone else, so the caller's own permission must be
        // added first and removed last.
        let lets_caller_alter_acls = |acl: &Acl| {
            (acl.resource, acl.permission) == (ResourceType::Cluster, Permission::Allow)
                && matches!(acl.operation, Operation::All | Operation::Alter)
                && caller.is_none_or(|caller| [caller, "User:*"].contains(&&*acl.principal))
        };

        // Add the caller's ACLs, then deny, then allow. Remove allow, then deny, then the caller's
        // ACLs. In the sort keys, `false` comes first.
        added.sort_by_key(|acl| {
            (
                !lets_caller_alter_acls(acl),
                acl.permission == Permission::Allow,
            )
        });
        removed.sort_by_key(|acl| {
            (
                lets_caller_alter_acls(acl),
                acl.permission == Permission::Deny,
            )
        });

        for acl in added {
            // Only new ACLs are checked, so that an export matches its cluster. In a file, a literal
            // name can end with `*` only because of an explicit `pattern`.
            if let Err(reason) = check_new(&acl, true) {
                self.problems.push(Problem::new(
                    &["acls"],
                    format!("{}: {reason}", format_acl(&acl)),
                ));
            }
            self.changes
                .push(Change::new(Action::AddAcl(acl), Vec::new(), Vec::new()));
        }
        let removals = removed.into_iter().map(Action::RemoveAcl);
        self.changes
            .extend(removals.map(|action| Change::new(action, Vec::new(), Vec::new())));

        if may_lock_out(caller, current, &after) {
            let message = format!(
                "these ACLs may lock out {}, who runs this command: allow `alter` on `cluster` \
                 for that principal, or add --allow-lockout if it is a super user or that is \
                 intended",
                caller.unwrap_or("the principal")
            );
            self.lockout = Some(Problem::new(&["acls"], message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::{Origin, file};

    fn spec(text: &str) -> Spec {
        Spec::new(file::parse(text).unwrap(), Origin::WITHOUT_SECRETS).unwrap()
    }

    fn steps(text: &str, state: &ClusterState, prunes: bool) -> Vec<String> {
        let plan = Plan::new(&spec(text), state, prunes, Some("User:me"));
        plan.changes.iter().map(Change::to_string).collect()
    }

    #[test]
    fn normalized_values_are_equal() {
        for (a, b) in [
            ("0.50", "0.5"),
            ("1", "1.0"),
            ("a, b", "a,b"),
            ("TRUE", "true"),
            ("", ""),
        ] {
            assert!(is_same_value(a, b), "{a}");
        }
        for (a, b) in [
            ("9223372036854775807", "9223372036854775806"),
            ("a", "a,b"),
            ("a", "A"),
        ] {
            assert!(!is_same_value(a, b), "{a}");
        }
    }

    #[test]
    fn prunes_only_listed_sections_and_no_internal_topics() {
        let mut state = ClusterState::default();
        state
            .topics
            .extend(["_schemas", "old"].map(|name| (name.to_owned(), TopicState::default())));
        assert_eq!(steps("topics: {}", &state, true), ["delete topic old"]);
        assert!(steps("topics: {}", &state, false).is_empty());
        assert!(steps("topics:\nquotas: []", &state, true).is_empty());
    }

    #[test]
    fn keeps_the_permissions_of_the_services() {
        let old = spec(
            "acls: [{principal: tailwater-services, resource: 'topic:_schemas', allow: [read], \
             deny: [write]}]",
        );
        let state = ClusterState {
            acls: old.acls.map(BTreeSet::from_iter),
            ..ClusterState::default()
        };
        let expected = ["delete ACL deny User:tailwater-services write topic:_schemas"];
        assert_eq!(steps("acls: []", &state, true), expected);
    }

    #[test]
    fn orders_acl_changes_without_gaps() {
        let old = spec("acls: [{principal: a, resource: 'topic:*', deny: [read], allow: [write]}]");
        let state = ClusterState {
            acls: old.acls.map(BTreeSet::from_iter),
            ..ClusterState::default()
        };
        let text = "acls: [{principal: a, resource: 'topic:t', allow: [read], deny: [write]}, \
                    {principal: me, resource: cluster, allow: [alter]}]";
        let expected = [
            "create ACL allow User:me alter cluster",
            "create ACL deny User:a write topic:t",
            "create ACL allow User:a read topic:t",
            "delete ACL allow User:a write topic:*",
            "delete ACL deny User:a read topic:*",
        ];
        assert_eq!(steps(text, &state, true), expected);
    }
}
