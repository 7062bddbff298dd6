//! The ACL table and authorization against it. The semantics are those of Kafka's
//! StandardAuthorizer, but the table is indexed by principal first:
//!
//! ```text
//!   principal -> resource type -> pattern type -> resource name -> rules (host, operation, permission)
//! ```
//!
//! [`Acls::decide`] takes a few lookups for each of the requester's principal names. The table is a
//! persistent data structure: an update shares nearly all of the old table, so it is about as fast
//! with 100,000 ACLs as with ten.
//!
//! Invariant: one matching DENY overrides any number of ALLOWs.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Bound;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync as Map;

use crate::acl::{ANY_NAME, Acl, AclFilter, NamePattern, Operation, Permission, ResourceType};
use crate::mqtt_rule::MQTT_RULE_PREFIX;

/// The result of evaluating the ACLs for one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AclDecision {
    /// An ACL allows the operation and none denies it.
    Allowed,
    /// An ACL denies the operation, or the resource has ACLs and none allows it.
    Denied,
    /// No ACL, for any principal, applies to the resource.
    NoAclFound,
}

/// An ACL without its resource and principal.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    host: Arc<str>,
    operation: Operation,
    permission: Permission,
}

/// A map from resource type, pattern type and resource name to `T`. The outer array is indexed by
/// resource type, and the inner array by pattern type.
#[derive(Clone, Debug)]
struct ByResource<T>([[Map<Arc<str>, T>; 2]; ResourceType::ALL.len()]);

impl<T> Default for ByResource<T> {
    fn default() -> Self {
        Self(std::array::from_fn(|_| {
            std::array::from_fn(|_| Map::new_sync())
        }))
    }
}

/// Returns the first index in [`ByResource`].
fn resource_index(resource: ResourceType) -> usize {
    let index = ResourceType::ALL
        .iter()
        .position(|listed| *listed == resource);
    index.expect("ALL lists every variant")
}

/// Returns the second index in [`ByResource`].
fn pattern_index(pattern: NamePattern) -> usize {
    let index = NamePattern::ALL
        .iter()
        .position(|listed| *listed == pattern);
    index.expect("ALL lists every variant")
}

impl<T> ByResource<T> {
    fn of(&self, resource: ResourceType, pattern: NamePattern) -> &Map<Arc<str>, T> {
        &self.0[resource_index(resource)][pattern_index(pattern)]
    }

    fn of_mut(&mut self, resource: ResourceType, pattern: NamePattern) -> &mut Map<Arc<str>, T> {
        &mut self.0[resource_index(resource)][pattern_index(pattern)]
    }

    /// Returns the values that apply to the named resource: those of its literal name, of `*`, and
    /// of each prefix.
    fn applying_to<'a>(
        &'a self,
        resource: ResourceType,
        name: &'a str,
    ) -> impl Iterator<Item = &'a T> {
        // If the name is `*` itself, `matching_by_name` already includes the wildcard's value.
        let wildcard = if name == ANY_NAME {
            None
        } else {
            self.of(resource, NamePattern::Literal).get(ANY_NAME)
        };
        let by_name = self.matching_by_name(resource, name);
        by_name.map(|(_, value)| value).chain(wildcard)
    }

    /// Returns the entries of the resource's literal name and of each prefix.
    fn matching_by_name<'a>(
        &'a self,
        resource: ResourceType,
        name: &'a str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a T)> {
        let exact = self.of(resource, NamePattern::Literal).get_key_value(name);
        exact.into_iter().chain(Prefixes {
            map: self.of(resource, NamePattern::Prefixed),
            name,
            upto: Some(Bound::Included(name)),
        })
    }
}

/// An iterator over the entries whose keys are prefixes of `name`, longest first.
///
/// It walks backwards through the sorted keys. After a key that is not a prefix, it jumps to the
/// part that the key and `name` have in common, because no key in between can be a prefix. With the
/// name `orders` and the keys `o`, `oa`, `ord`, `orda` and `ordb`:
///
/// ```text
///   last key <= orders   ordb   not a prefix; continue at ord, skipping orda
///   last key <= ord      ord    a prefix
///   last key <  ord      oa     not a prefix; continue at o
///   last key <= o        o      a prefix
/// ```
struct Prefixes<'a, T> {
    map: &'a Map<Arc<str>, T>,
    name: &'a str,
    /// The upper bound of the keys that remain to be searched, or `None` at the end.
    upto: Option<Bound<&'a str>>,
}

impl<'a, T> Iterator for Prefixes<'a, T> {
    type Item = (&'a Arc<str>, &'a T);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let range = (Bound::Unbounded, self.upto?);
            let Some((found, value)) = self.map.range::<str, _>(range).next_back() else {
                self.upto = None;
                return None;
            };

            let common = common_bytes(found, self.name);
            let (prefix, _) = self.name.split_at(common);
            if common == found.len() {
                self.upto = Some(Bound::Excluded(prefix));
                return Some((found, value));
            }
            self.upto = Some(Bound::Included(prefix));
        }
    }
}

/// Returns the length in bytes of the common prefix, in whole characters.
fn common_bytes(a: &str, b: &str) -> usize {
    let same = a.chars().zip(b.chars()).take_while(|(a, b)| a == b);
    same.map(|(letter, _)| letter.len_utf8()).sum()
}

/// One principal's rules, indexed by resource.
type PrincipalRules = Arc<ByResource<Arc<[Rule]>>>;

/// The table of all ACLs. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Acls {
    by_principal: Map<Arc<str>, PrincipalRules>,
    /// The number of ACLs for each resource name, across all principals. It shows whether a
    /// resource has any ACL, for [`AclDecision::NoAclFound`].
    acl_counts: ByResource<usize>,
    /// The number of topic ACLs that name each host address.
    topic_hosts: Map<IpAddr, usize>,
    /// The number of each principal's ACLs that name each host address.
    principal_hosts: Map<(Arc<str>, IpAddr), usize>,
    count: usize,
}

impl Default for Acls {
    fn default() -> Self {
        Self {
            by_principal: Map::new_sync(),
            acl_counts: ByResource::default(),
            topic_hosts: Map::new_sync(),
            principal_hosts: Map::new_sync(),
            count: 0,
        }
    }
}

/// A client's identity for ACL matching.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    /// The principal names that apply to the client: its own, `User:*`, and its roles.
    pub(crate) names: Vec<Arc<str>>,
    pub(crate) host: IpAddr,
}

impl Rule {
    fn is_from(&self, host: IpAddr) -> bool {
        // Compare parsed addresses, because an IPv6 address can be written in many ways.
        &*self.host == ANY_NAME || self.host.parse() == Ok(host)
    }

    /// Returns the rule's permission for `operation`, if the rule applies to it. Allowing READ,
    /// WRITE, DELETE or ALTER implies DESCRIBE, and allowing ALTER_CONFIGS implies
    /// DESCRIBE_CONFIGS.
    fn permission_for(&self, operation: Operation) -> Option<Permission> {
        use Operation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
        let implied = match operation {
            // A DENY implies nothing.
            _ if self.permission == Permission::Deny => false,
            Describe => matches!(self.operation, Read | Write | Delete | Alter),
            DescribeConfigs => self.operation == AlterConfigs,
            _ => false,
        };
        let applies = self.operation == All || self.operation == operation || implied;
        applies.then_some(self.permission)
    }
}

impl Acls {
    /// Returns the number of ACLs.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns whether there are no ACLs.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns whether the table contains exactly this ACL.
    pub fn contains(&self, acl: &Acl) -> bool {
        let by_resource = self.by_principal.get(&acl.principal);
        let rules = by_resource
            .and_then(|by_resource| by_resource.of(acl.resource, acl.pattern).get(&acl.name));
        rules.is_some_and(|rules| rules.contains(&rule(acl)))
    }

    /// Adds an ACL, unless it is already present.
    pub fn insert(&mut self, acl: &Acl) {
        if self.contains(acl) {
            return;
        }

        self.change(acl, |rules| rules.push(rule(acl)));

        // Update the counts that are derived from the table.
        let named = self.acl_counts.of_mut(acl.resource, acl.pattern);
        let count = named.get(&acl.name).copied().unwrap_or(0);
        named.insert_mut(Arc::clone(&acl.name), count + 1);
        self.count_host(acl, 1);
        self.count += 1;
    }

    /// Removes an ACL, if it is present.
    pub fn remove(&mut self, acl: &Acl) {
        if !self.contains(acl) {
            return;
        }

        let removed = rule(acl);
        self.change(acl, |rules| rules.retain(|rule| *rule != removed));

        // Update the counts that are derived from the table.
        let named = self.acl_counts.of_mut(acl.resource, acl.pattern);
        match named.get(&acl.name).copied().unwrap_or(0) {
            0 | 1 => {
                named.remove_mut(&acl.name);
            }
            count => named.insert_mut(Arc::clone(&acl.name), count - 1),
        }
        self.count_host(acl, -1);
        self.count -= 1;
    }

    /// Adds `change` to the counts of the ACL's host, unless the host is `*` or not an address.
    fn count_host(&mut self, acl: &Acl, change: isize) {
        let Ok(host) = acl.host.parse::<IpAddr>() else {
            return;
        };
        let key = (Arc::clone(&acl.principal), host);
        add_to_count(&mut self.principal_hosts, key, change);
        if acl.resource == ResourceType::Topic {
            add_to_count(&mut self.topic_hosts, host, change);
        }
    }

    /// Iterates over the host addresses that a principal's ACLs name.
    pub(crate) fn hosts_of(&self, principal: &Arc<str>) -> impl Iterator<Item = IpAddr> {
        // The keys are sorted by principal and then address, and 0.0.0.0 is the lowest address.
        let first = (Arc::clone(principal), IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let entries = self.principal_hosts.range(first..);
        entries.map_while(move |((name, host), _)| (name == principal).then_some(*host))
    }

    /// Returns whether any topic ACL names this host address.
    pub(crate) fn has_topic_host(&self, host: IpAddr) -> bool {
        self.topic_hosts.contains_key(&host)
    }

    /// Applies `change` to the rules for the ACL's principal and resource. Removes the entries that
    /// this leaves empty.
    fn change(&mut self, acl: &Acl, change: impl FnOnce(&mut Vec<Rule>)) {
        // Copy the principal's maps, which shares their contents with the old table.
        let by_resource = self.by_principal.get(&acl.principal);
        let mut by_resource = by_resource.map_or_else(ByResource::default, |by_resource| {
            ByResource::clone(by_resource)
        });

        let named = by_resource.of_mut(acl.resource, acl.pattern);
        let mut rules = named
            .get(&acl.name)
            .map_or_else(Vec::new, |rules| rules.to_vec());
        change(&mut rules);
        if rules.is_empty() {
            named.remove_mut(&acl.name);
        } else {
            named.insert_mut(Arc::clone(&acl.name), Arc::from(rules))
        }

        let has_rules = by_resource
            .0
            .iter()
            .flatten()
            .any(|names| !names.is_empty());
        if has_rules {
            self.by_principal
                .insert_mut(Arc::clone(&acl.principal), Arc::new(by_resource))
        } else {
            self.by_principal.remove_mut(&acl.principal);
        }
    }

    /// Iterates over all ACLs, ordered by principal.
    pub fn iter(&self) -> impl Iterator<Item = Acl> {
        self.by_principal
            .iter()
            .flat_map(|(principal, by_resource)| acls_of(principal, by_resource))
    }

    /// Returns the ACLs that match the filter.
    pub fn matching(&self, filter: &AclFilter) -> Vec<Acl> {
        self.iter().filter(|acl| filter.matches(acl)).collect()
    }

    /// Iterates over the rules of each principal name that applies to the requester.
    fn rules_of(&self, requester: &Requester) -> impl Iterator<Item = &PrincipalRules> {
        requester
            .names
            .iter()
            .filter_map(|name| self.by_principal.get(name))
    }

    /// Returns the length of the longest name or prefix, other than `*`, on which an ACL allows the
    /// operation, or 0 if there is none. Ignores the ACLs that deny it.
    pub(crate) fn longest_allowing_name(
        &self,
        requester: &Requester,
        operation: Operation,
        resource: ResourceType,
        name: &str,
    ) -> usize {
        let allows = |rule: &Rule| {
            rule.is_from(requester.host)
                && rule.permission_for(operation) == Some(Permission::Allow)
        };
        self.rules_of(requester)
            .flat_map(|by_resource| by_resource.matching_by_name(resource, name))
            .filter(|(_, rules)| rules.iter().any(allows))
            .map(|(acl_name, _)| acl_name.len())
            .max()
            .unwrap_or(0)
    }

    /// Decides whether the requester may perform the operation on the named resource.
    pub(crate) fn decide(
        &self,
        requester: &Requester,
        operation: Operation,
        resource: ResourceType,
        name: &str,
    ) -> AclDecision {
        let rules = self
            .rules_of(requester)
            .flat_map(|by_resource| by_resource.applying_to(resource, name))
            .flat_map(|rules| rules.iter());

        // Look at every rule, because a later DENY overrides an ALLOW.
        let mut allowed = false;
        for rule in rules.filter(|rule| rule.is_from(requester.host)) {
            match rule.permission_for(operation) {
                Some(Permission::Deny) => return AclDecision::Denied,
                Some(Permission::Allow) => allowed = true,
                None => {}
            }
        }
        if allowed {
            return AclDecision::Allowed;
        }

        // No rule applies to this requester. The result depends on whether any principal has an ACL
        // for the resource.
        if self.acl_counts.applying_to(resource, name).next().is_none() {
            AclDecision::NoAclFound
        } else {
            AclDecision::Denied
        }
    }

    /// Returns whether the requester may perform the operation on at least one resource of this
    /// type, that is, whether some ALLOW is not entirely covered by a DENY. For example, a DENY on
    /// the prefix `a` covers an ALLOW on the prefix `ab`, but not the other way round.
    pub(crate) fn decide_for_any(
        &self,
        requester: &Requester,
        operation: Operation,
        resource: ResourceType,
    ) -> bool {
        let has_permission = |rules: &Arc<[Rule]>, expected| {
            let mut rules = rules.iter().filter(|rule| rule.is_from(requester.host));
            rules.any(|rule| rule.permission_for(operation) == Some(expected))
        };

        // Returns whether a DENY covers every resource that an ALLOW with this pattern type and
        // name matches.
        let is_denied = |pattern, name: &Arc<str>| {
            self.rules_of(requester).any(|by_resource| match pattern {
                NamePattern::Literal => {
                    let mut covering = by_resource.applying_to(resource, name);
                    covering.any(|rules| has_permission(rules, Permission::Deny))
                }
                // A literal name cannot cover a prefix. Only `*` and the same or a shorter prefix
                // can.
                NamePattern::Prefixed => {
                    let wildcard = by_resource.of(resource, NamePattern::Literal).get(ANY_NAME);
                    let map = by_resource.of(resource, NamePattern::Prefixed);
                    let upto = Some(Bound::Included(&**name));
                    let prefixes = Prefixes { map, name, upto }.map(|(_, rules)| rules);
                    let mut covering = wildcard.into_iter().chain(prefixes);
                    covering.any(|rules| has_permission(rules, Permission::Deny))
                }
            })
        };

        for pattern in NamePattern::ALL {
            for by_resource in self.rules_of(requester) {
                for (name, rules) in by_resource.of(resource, *pattern) {
                    // An MQTT rule names no Kafka topic.
                    if resource == ResourceType::Topic && name.starts_with(MQTT_RULE_PREFIX) {
                        continue;
                    }
                    if has_permission(rules, Permission::Allow) && !is_denied(*pattern, name) {
                        return true;
                    }
                }
            }
        }
        false
    }
}

/// Iterates over one principal's ACLs, ordered by resource type, pattern type and resource name.
fn acls_of(principal: &Arc<str>, by_resource: &PrincipalRules) -> impl Iterator<Item = Acl> {
    let kinds = ResourceType::ALL.iter().flat_map(|resource| {
        NamePattern::ALL
            .iter()
            .map(move |pattern| (*resource, *pattern))
    });
    kinds.flat_map(move |(resource, pattern)| {
        let by_name = by_resource.of(resource, pattern).iter();
        by_name.flat_map(move |(name, rules)| {
            rules.iter().map(move |rule| Acl {
                resource,
                pattern,
                name: Arc::clone(name),
                principal: Arc::clone(principal),
                host: Arc::clone(&rule.host),
                operation: rule.operation,
                permission: rule.permission,
            })
        })
    })
}

/// Adds `change` to a count, and removes the key when its count reaches zero.
fn add_to_count<K: Ord>(counts: &mut Map<K, usize>, key: K, change: isize) {
    let count = counts.get(&key).copied().unwrap_or(0);
    match count.saturating_add_signed(change) {
        0 => _ = counts.remove_mut(&key),
        count => counts.insert_mut(key, count),
    }
}

fn rule(acl: &Acl) -> Rule {
    Rule {
        host: Arc::clone(&acl.host),
        operation: acl.operation,
        permission: acl.permission,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{Filter, PatternFilter};

    fn acl(principal: &str, permission: Permission, operation: Operation, name: &str) -> Acl {
        let (name, pattern) = match name.strip_suffix('+') {
            Some(prefix) => (prefix, NamePattern::Prefixed),
            None => (name, NamePattern::Literal),
        };
        Acl {
            resource: ResourceType::Topic,
            pattern,
            name: Arc::from(name),
            principal: Arc::from(principal),
            host: Arc::from("*"),
            operation,
            permission,
        }
    }

    fn requester(name: &str) -> Requester {
        Requester {
            names: vec![Arc::from(name), Arc::from("User:*")],
            host: IpAddr::from([10, 0, 0, 1]),
        }
    }

    fn acls(all: &[Acl]) -> Acls {
        let mut acls = Acls::default();
        for acl in all {
            acls.insert(acl);
        }
        acls
    }

    use Operation::{All, Describe, Read, Write};
    use Permission::{Allow, Deny};

    #[test]
    fn deny_overrides_allow_and_missing_acl_is_distinguished() {
        let acls = acls(&[
            acl("User:alice", Allow, All, "orders+"),
            acl("User:alice", Deny, Write, "orders-old"),
            acl("User:*", Allow, Describe, "*"),
        ]);
        let alice = |operation, name| {
            acls.decide(
                &requester("User:alice"),
                operation,
                ResourceType::Topic,
                name,
            )
        };
        assert_eq!(alice(Write, "orders-new"), AclDecision::Allowed);
        assert_eq!(alice(Write, "orders-old"), AclDecision::Denied);
        assert_eq!(alice(Read, "orders-old"), AclDecision::Allowed);
        assert_eq!(
            alice(Write, "payments"),
            AclDecision::Denied,
            "`*` has an entry"
        );
        assert_eq!(alice(Describe, "payments"), AclDecision::Allowed);
        let group = acls.decide(
            &requester("User:alice"),
            Read,
            ResourceType::Group,
            "orders-1",
        );
        assert_eq!(group, AclDecision::NoAclFound);
    }

    #[test]
    fn allow_write_implies_describe_but_deny_implies_nothing() {
        let acls = acls(&[
            acl("User:a", Allow, Write, "t"),
            acl("User:b", Allow, All, "t"),
            acl("User:b", Deny, Write, "t"),
        ]);
        let is_allowed =
            |name, operation| acls.decide(&requester(name), operation, ResourceType::Topic, "t");
        assert_eq!(is_allowed("User:a", Describe), AclDecision::Allowed);
        assert_eq!(is_allowed("User:a", Read), AclDecision::Denied);
        assert_eq!(is_allowed("User:b", Describe), AclDecision::Allowed);
    }

    #[test]
    fn prefixed_acl_matches_exactly_the_names_with_its_prefix() {
        let names = [
            "a+", "ab+", "abc+", "abd+", "abcd+", "abcz+", "b+", "é+", "éa+",
        ];
        for (index, name) in names.iter().enumerate() {
            let acls = acls(&names.map(|name| acl("User:x", Allow, Read, name)));
            let mut only = acls.clone();
            names
                .iter()
                .filter(|other| *other != name)
                .for_each(|other| {
                    only.remove(&acl("User:x", Allow, Read, other));
                });
            for topic in ["a", "abcd", "abcde", "abce", "b", "c", "éab", "è", ""] {
                let expected = if topic.starts_with(name.trim_end_matches('+')) {
                    AclDecision::Allowed
                } else {
                    AclDecision::NoAclFound
                };
                let got = only.decide(&requester("User:x"), Read, ResourceType::Topic, topic);
                assert_eq!(got, expected, "{index} {name} {topic}");
                assert_eq!(only.len(), 1);
            }
        }
    }

    #[test]
    fn removing_all_acls_leaves_empty_table() {
        let all = [
            acl("User:a", Allow, Read, "t"),
            acl("User:a", Deny, Read, "t"),
            acl("User:b", Allow, Read, "t+"),
        ];
        let mut acls = acls(&all);
        acls.insert(&all[0]);
        assert_eq!(acls.len(), 3);
        assert_eq!(acls.iter().count(), 3);
        let filter = AclFilter {
            resource: Filter::One(ResourceType::Topic),
            pattern: PatternFilter::Match,
            name: Some(Arc::from("table")),
            principal: None,
            host: None,
            operation: Filter::Any,
            permission: Filter::Any,
        };
        assert_eq!(acls.matching(&filter), [all[2].clone()]);
        for acl in &all {
            acls.remove(acl);
        }
        acls.remove(&all[0]);
        assert!(acls.is_empty() && acls.iter().next().is_none());
        let decision = acls.decide(&requester("User:a"), Read, ResourceType::Topic, "t");
        assert_eq!(decision, AclDecision::NoAclFound);
    }

    #[test]
    fn decide_for_any_requires_allow_not_covered_by_deny() {
        let is_allowed = |all: &[Acl]| {
            acls(all).decide_for_any(&requester("User:a"), Write, ResourceType::Topic)
        };
        assert!(!is_allowed(&[]));
        assert!(is_allowed(&[acl("User:a", Allow, Write, "t")]));
        assert!(is_allowed(&[acl("User:*", Allow, All, "t+")]));
        assert!(!is_allowed(&[acl("User:b", Allow, Write, "t")]));
        let allowed = acl("User:a", Allow, Write, "table+");
        assert!(!is_allowed(&[
            allowed.clone(),
            acl("User:a", Deny, Write, "t+")
        ]));
        assert!(!is_allowed(&[
            allowed.clone(),
            acl("User:*", Deny, Write, "*")
        ]));
        assert!(is_allowed(&[allowed, acl("User:a", Deny, Write, "tables")]));
    }

    #[test]
    fn host_matches_any_notation_of_the_address() {
        let mut from = acl("User:a", Allow, Read, "t");
        from.host = Arc::from("0:0:0:0:0:0:0:1");
        let acls = acls(&[from]);
        let mut requester = requester("User:a");
        let decision =
            |requester: &Requester| acls.decide(requester, Read, ResourceType::Topic, "t");
        assert_eq!(decision(&requester), AclDecision::Denied);
        requester.host = IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!(decision(&requester), AclDecision::Allowed);
    }
}
