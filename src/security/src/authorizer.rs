//! Authorizes one connection's requests, and caches the decisions until the ACLs or the authorizer
//! settings change.
//!
//! - The *services* are Tailwater's built-in Kafka clients, such as the schema registry and the
//!   MQTT gateway.
//! - A *forwarded address* is the address of a service's own client. A service can name it when it
//!   acts for that client.
//! - An *edge site* is a remote Tailwater installation that forwards its topics to this cluster.
//! - The *fleet* is all edge sites together.
//!
//! [`CachingAuthorizer::is_allowed`] allows a super user everything. For any other principal, all
//! of the following must hold:
//!
//! 1. If the principal is an edge site's user, the operation is one that a site may be granted.
//! 2. The ACLs allow the operation from the connection's address, and from the forwarded address if
//!    there is one. If the resource has no ACLs, `allow.everyone.if.no.acl.found` decides.
//! 3. If the resource has a [reserved name](ReservedName), one of the allowing ACLs spells that
//!    name out, or the principal owns the name or may alter the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::net::IpAddr;
use std::sync::Arc;

use hashbrown::HashTable;
use rustc_hash::FxHasher;

use crate::acl::{ANY_NAME, Operation, ResourceType};
use crate::acls::{AclDecision, Acls, Requester};
use crate::principal::{Principal, roles_of};
use crate::reserved::ReservedName;
use crate::site::{is_grantable, site_of_user};

/// The size limit of the decision cache. At the limit the whole cache is cleared, so a client that
/// uses very many topics occasionally repeats its ACL lookups.
const CACHE_BYTES_MAX: usize = 16 * 1024;

/// The name of the cluster resource.
pub const CLUSTER_NAME: &str = "kafka-cluster";

/// The cluster-wide authorizer settings that apply in addition to the ACLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// `super.users`: the principals that bypass ACLs, as `User:NAME`.
    pub super_users: BTreeSet<String>,
    /// `allow.everyone.if.no.acl.found`.
    pub allow_if_no_acl_found: bool,
    /// The members of each role: `User:NAME` or `Group:NAME`.
    pub roles: BTreeMap<String, Vec<String>>,
}

impl Rules {
    /// Returns whether any role has a group among its members.
    pub fn depends_on_groups(&self) -> bool {
        let mut members = self.roles.values().flatten();
        members.any(|member| member.starts_with("Group:"))
    }
}

/// An authorizer with a decision cache, for one principal at one client address.
#[derive(Debug)]
pub struct CachingAuthorizer {
    principal: Principal,
    requester: Requester,
    /// The same principal at the address of a service's client. An operation must be allowed for
    /// both.
    forwarded: Option<Requester>,
    /// The version of the settings and ACLs from which the requester's names and the cached
    /// decisions were computed.
    version: Option<u64>,
    is_super: bool,
    decisions: HashTable<Decision>,
    cached_bytes: usize,
}

/// A cached decision.
#[derive(Debug)]
struct Decision {
    hash: u64,
    operation: Operation,
    resource: ResourceType,
    name: Box<str>,
    is_allowed: bool,
}

impl CachingAuthorizer {
    /// Creates an authorizer with an empty cache.
    pub fn new(principal: Principal, host: IpAddr) -> Self {
        let requester = Requester {
            names: Vec::new(),
            host: host.to_canonical(),
        };
        Self {
            principal,
            requester,
            forwarded: None,
            version: None,
            is_super: false,
            decisions: HashTable::new(),
            cached_bytes: 0,
        }
    }

    /// Replaces the principal, and keeps the addresses.
    pub fn set_principal(&mut self, principal: Principal) {
        self.principal = principal;
        self.version = None;
    }

    /// Restricts all later decisions to what the principal may also do from the address `client`.
    pub fn forward_for(&mut self, client: IpAddr) {
        self.forwarded = Some(Requester {
            names: Vec::new(),
            host: client.to_canonical(),
        });
        self.version = None;
    }

    /// Collects the host addresses in the ACLs that apply to the principal, possibly with
    /// repetitions.
    pub fn acl_hosts<T: FromIterator<IpAddr>>(
        &mut self,
        version: u64,
        (rules, acls): (&Rules, &Acls),
    ) -> T {
        self.refresh(version, rules);
        // No ACL applies to a super user.
        let names = if self.is_super {
            &[][..]
        } else {
            &self.requester.names
        };
        names.iter().flat_map(|name| acls.hosts_of(name)).collect()
    }

    /// Returns the identities that must all be allowed: the connection's own, and the forwarded one
    /// if there is one.
    fn requesters(&self) -> impl Iterator<Item = &Requester> {
        std::iter::once(&self.requester).chain(&self.forwarded)
    }

    /// Returns the principal whose requests are authorized.
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Returns whether the principal may perform the operation on the named resource. The caller
    /// must pass a different `version` whenever `rules` or `acls` change.
    pub fn is_allowed(
        &mut self,
        version: u64,
        (rules, acls): (&Rules, &Acls),
        operation: Operation,
        resource: ResourceType,
        name: &str,
    ) -> bool {
        self.refresh(version, rules);
        if self.is_super {
            return true;
        }

        // Use the cached decision if there is one.
        let hash = hash(operation, resource, name);
        let is_same_request = |decision: &Decision| {
            decision.operation == operation
                && decision.resource == resource
                && *decision.name == *name
        };
        if let Some(decision) = self.decisions.find(hash, is_same_request) {
            return decision.is_allowed;
        }

        // An edge site's user is limited to what a site may be granted, whatever the ACLs say.
        let site = site_of_user(self.principal.name());
        let is_allowed = site.is_none_or(|site| is_grantable(site, operation, resource, name))
            && self
                .requesters()
                .all(|requester| self.decide(requester, (rules, acls), operation, resource, name));

        // Cache the decision. A full cache is cleared first.
        if self.cached_bytes + name.len() > CACHE_BYTES_MAX {
            self.clear_cache();
        }
        self.cached_bytes += name.len() + size_of::<Decision>();
        let decision = Decision {
            hash,
            operation,
            resource,
            name: Box::from(name),
            is_allowed,
        };
        self.decisions
            .insert_unique(hash, decision, |decision| decision.hash);
        is_allowed
    }

    /// Decides for one requester, without the cache.
    fn decide(
        &self,
        requester: &Requester,
        (rules, acls): (&Rules, &Acls),
        operation: Operation,
        resource: ResourceType,
        name: &str,
    ) -> bool {
        let is_granted = |operation: Operation, resource: ResourceType, name: &str| {
            let decision = acls.decide(requester, operation, resource, name);
            match decision {
                AclDecision::Allowed => true,
                AclDecision::Denied => false,
                AclDecision::NoAclFound => rules.allow_if_no_acl_found,
            }
        };
        if !is_granted(operation, resource, name) {
            return false;
        }

        // A reserved name also needs an ACL that spells it out, except for its owner and for
        // administrators.
        let Some(reserved) = ReservedName::parse(resource, name) else {
            return true;
        };
        let spelled_bytes = acls.longest_allowing_name(requester, operation, resource, name);
        spelled_bytes >= reserved.acl_bytes_min(operation)
            || reserved.is_owned_by(self.principal.name())
            || is_granted(Operation::Alter, ResourceType::Cluster, CLUSTER_NAME)
    }

    /// Returns whether the principal's Create or Delete on the cluster extends to this topic. Such
    /// a grant is for all topics, so for a reserved name it counts as a wildcard.
    pub fn cluster_grant_covers(
        &mut self,
        version: u64,
        (rules, acls): (&Rules, &Acls),
        topic: &str,
    ) -> bool {
        let reserved = ReservedName::parse(ResourceType::Topic, topic);
        reserved.is_none_or(|name| name.is_owned_by(self.principal.name()))
            || self.is_allowed(
                version,
                (rules, acls),
                Operation::Alter,
                ResourceType::Cluster,
                CLUSTER_NAME,
            )
    }

    /// Returns whether the principal may perform the operation on at least one resource of this
    /// type.
    pub fn is_allowed_on_any(
        &mut self,
        version: u64,
        (rules, acls): (&Rules, &Acls),
        operation: Operation,
        resource: ResourceType,
    ) -> bool {
        self.refresh(version, rules);
        // As in Kafka, a placeholder resource name tests whether `allow.everyone.if.no.acl.found`
        // grants access.
        self.is_super
            || self
                .requesters()
                .all(|requester| acls.decide_for_any(requester, operation, resource))
            || self.is_allowed(version, (rules, acls), operation, resource, "hardcode")
    }

    /// Returns a digest of everything that topic authorization depends on: the requester's
    /// principal, its roles, and its hosts if a topic ACL names them. Requesters with equal digests
    /// get equal decisions. Returns `None` for a super user.
    pub fn topic_scope(
        &mut self,
        version: u64,
        (rules, acls): (&Rules, &Acls),
    ) -> Option<Arc<str>> {
        self.refresh(version, rules);
        if self.is_super {
            return None;
        }

        // A host that no topic ACL names cannot affect a decision, so all such hosts count as the
        // same.
        let hosts = BTreeSet::from_iter(self.requesters().map(|requester| {
            if acls.has_topic_host(requester.host) {
                requester.host.to_string()
            } else {
                String::new()
            }
        }));

        // Prefix each part with its length, so that different lists cannot have the same
        // concatenation.
        let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
        let names = self.requester.names.iter().map(|name| &**name);
        for part in names.chain(hosts.iter().map(String::as_str)) {
            digest.update(&(part.len() as u64).to_be_bytes());
            digest.update(part.as_bytes());
        }

        // Format the first 128 bits in hexadecimal.
        let digest = digest.finish();
        let half = digest.as_ref().iter().take(16);
        let number = half.fold(0_u128, |number, byte| number << 8 | u128::from(*byte));
        Some(Arc::from(format!("{number:032x}")))
    }

    /// Clears the cache and recomputes the principal's names and super user status, if `version`
    /// has changed.
    fn refresh(&mut self, version: u64, rules: &Rules) {
        if self.version == Some(version) {
            return;
        }
        self.version = Some(version);
        self.clear_cache();

        // An edge site's user is never a super user.
        let own = Arc::clone(self.principal.full());
        self.is_super =
            rules.super_users.contains(&*own) && site_of_user(self.principal.name()).is_none();

        self.requester.names = vec![own, Arc::from(format!("User:{ANY_NAME}"))];
        self.requester
            .names
            .extend(roles_of(&self.principal, &rules.roles));
        if let Some(forwarded) = &mut self.forwarded {
            forwarded.names.clone_from(&self.requester.names);
        }
    }

    fn clear_cache(&mut self) {
        self.decisions.clear();
        self.cached_bytes = 0;
    }
}

fn hash(operation: Operation, resource: ResourceType, name: &str) -> u64 {
    let mut hasher = FxHasher::default();
    hasher.write(name.as_bytes());
    hasher.write_u16(((operation as u16) << 8) | resource as u16);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{Acl, NamePattern, Permission};

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn allows(principal: &str) -> Acl {
        Acl {
            resource: ResourceType::Topic,
            pattern: NamePattern::Literal,
            name: Arc::from("t"),
            principal: Arc::from(principal),
            host: Arc::from("*"),
            operation: Operation::Read,
            permission: Permission::Allow,
        }
    }

    #[test]
    fn forwarding_needs_both_hosts_also_after_reauthentication() {
        let rules = Rules::default();
        let mut acls = Acls::default();
        let other = [10, 0, 0, 1].into();
        acls.insert(&Acl {
            host: HOST.to_string().into(),
            ..allows("User:*")
        });
        for (host, client) in [(HOST, HOST), (HOST, other), (other, HOST)] {
            let mut authorizer = CachingAuthorizer::new(Principal::anonymous(), host);
            authorizer.forward_for(client);
            authorizer.set_principal(Principal::anonymous());
            assert_eq!(
                reads(&mut authorizer, 0, &rules, &acls, "t"),
                host == client
            );
            assert_eq!(authorizer.acl_hosts::<Vec<_>>(0, (&rules, &acls)), [HOST]);
        }
    }

    fn reads(
        authorizer: &mut CachingAuthorizer,
        version: u64,
        rules: &Rules,
        acls: &Acls,
        name: &str,
    ) -> bool {
        let all = (rules, acls);
        authorizer.is_allowed(version, all, Operation::Read, ResourceType::Topic, name)
    }

    #[test]
    fn acl_change_applies_to_next_request() {
        let mut authorizer = CachingAuthorizer::new(Principal::user("alice").unwrap(), HOST);
        let rules = Rules::default();
        let mut acls = Acls::default();
        assert!(!reads(&mut authorizer, 0, &rules, &acls, "t"));
        acls.insert(&allows("User:alice"));
        assert!(reads(&mut authorizer, 1, &rules, &acls, "t"));
        acls.remove(&allows("User:alice"));
        assert!(!reads(&mut authorizer, 2, &rules, &acls, "t"));
    }

    #[test]
    fn super_users_and_allow_if_no_acl_found_grant_access() {
        let mut rules = Rules::default();
        rules.super_users.insert("User:root".to_owned());
        let acls = Acls::default();
        let mut root = CachingAuthorizer::new(Principal::user("root").unwrap(), HOST);
        assert!(reads(&mut root, 0, &rules, &acls, "t"));
        let mut alice = CachingAuthorizer::new(Principal::user("alice").unwrap(), HOST);
        assert!(!reads(&mut alice, 0, &rules, &acls, "t"));
        rules.allow_if_no_acl_found = true;
        assert!(reads(&mut alice, 1, &rules, &acls, "t"));
    }

    #[test]
    fn cluster_grant_covers_reserved_topics_only_for_owners_and_administrators() {
        let rules = Rules::default();
        let mut acls = Acls::default();
        let topics = [
            "t",
            "_tailwater..by.alice",
            "_tailwater..by.bob",
            ".schemas",
        ];
        let mut authorizer = CachingAuthorizer::new(Principal::user("alice").unwrap(), HOST);
        let mut covered = |version, acls: &Acls| {
            topics.map(|topic| authorizer.cluster_grant_covers(version, (&rules, acls), topic))
        };

        assert_eq!(covered(0, &acls), [true, true, false, false]);
        acls.insert(&Acl {
            resource: ResourceType::Cluster,
            name: CLUSTER_NAME.into(),
            operation: Operation::Alter,
            ..allows("User:alice")
        });
        assert_eq!(covered(1, &acls), [true; 4]);
    }

    #[test]
    fn role_acls_apply_to_member_users_and_groups() {
        let mut rules = Rules::default();
        let members = ["User:alice", "Group:devs"].map(str::to_owned);
        rules.roles.insert("readers".to_owned(), members.to_vec());
        let mut acls = Acls::default();
        acls.insert(&allows("Role:readers"));
        let reads = |principal: Principal| {
            reads(
                &mut CachingAuthorizer::new(principal, HOST),
                0,
                &rules,
                &acls,
                "t",
            )
        };
        assert!(reads(Principal::user("alice").unwrap()));
        assert!(!reads(Principal::user("bob").unwrap()));
        let mut bob = Principal::user("bob").unwrap();
        bob.groups = Arc::from([Arc::from("Group:devs")]);
        assert!(reads(bob));
    }

    #[test]
    fn topic_scope_depends_on_the_host_only_if_an_acl_names_it() {
        let rules = Rules::default();
        let mut acls = Acls::default();
        let scope = |acls: &Acls, user: &str, host: &str| {
            CachingAuthorizer::new(Principal::user(user).unwrap(), host.parse().unwrap())
                .topic_scope(0, (&rules, acls))
        };
        let alice = scope(&acls, "alice", "10.0.0.1");
        assert_ne!(alice, scope(&acls, "bob", "10.0.0.1"));
        assert_eq!(alice, scope(&acls, "alice", "10.0.0.2"));
        let by_host = Acl {
            host: Arc::from("10.0.0.2"),
            ..allows("User:*")
        };
        acls.insert(&by_host);
        assert_eq!(alice, scope(&acls, "alice", "10.0.0.3"));
        assert_ne!(alice, scope(&acls, "alice", "10.0.0.2"));
        acls.remove(&by_host);
        assert_eq!(alice, scope(&acls, "alice", "10.0.0.2"));
    }

    #[test]
    fn decision_cache_is_bounded() {
        let mut authorizer = CachingAuthorizer::new(Principal::user("alice").unwrap(), HOST);
        let rules = Rules::default();
        let acls = Acls::default();
        for n in 0..10_000 {
            assert!(!reads(
                &mut authorizer,
                0,
                &rules,
                &acls,
                &format!("{n:0>249}")
            ));
            assert!(authorizer.cached_bytes <= CACHE_BYTES_MAX + size_of::<Decision>());
        }
    }
}
