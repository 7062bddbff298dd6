//! The decisions of the authorizer about reserved names.

use std::net::Ipv4Addr;

use super::*;
use crate::Operation::{
    All, Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs, Read, Write,
};
use crate::ResourceType::{Cluster, Group, Topic, TransactionalId};
use crate::{Acls, CLUSTER_NAME, CachingAuthorizer, NamePattern, Permission, Principal, Rules};

const USES: [Operation; 6] = [Create, Read, Write, Delete, Alter, AlterConfigs];
const ALICES_STATE: &str = "_tailwater-state-totals..3f2a9c1e..by.alice";

/// Returns an ACL that allows every user everything on `NAME`, `PREFIX*` or `*`.
fn grant(resource: ResourceType, name: &str) -> Acl {
    let prefix = name.strip_suffix('*').filter(|prefix| !prefix.is_empty());
    Acl {
        resource,
        pattern: prefix.map_or(NamePattern::Literal, |_| NamePattern::Prefixed),
        name: prefix.unwrap_or(name).into(),
        principal: "User:*".into(),
        host: "*".into(),
        operation: All,
        permission: Permission::Allow,
    }
}

struct Client {
    authorizer: CachingAuthorizer,
    rules: Rules,
    acls: Acls,
}

impl Client {
    fn new(user: &str, grants: &[Acl]) -> Self {
        let mut acls = Acls::default();
        for acl in grants {
            acls.insert(acl);
        }
        let principal = Principal::user(user).unwrap();
        Self {
            authorizer: CachingAuthorizer::new(principal, Ipv4Addr::LOCALHOST.into()),
            rules: Rules::default(),
            acls,
        }
    }

    fn may(&mut self, operation: Operation, resource: ResourceType, name: &str) -> bool {
        self.authorizer
            .is_allowed(0, (&self.rules, &self.acls), operation, resource, name)
    }
}

#[test]
fn only_an_acl_with_the_stem_allows_using_a_name_of_the_services() {
    let names = [
        (Topic, "_schemas", "_schemas*"),
        (Topic, ".schemas", ".schemas*"),
        (Topic, "_tailwater_jobs", "_tailwater*"),
        (Topic, ".tailwater.jobs", ".tailwater*"),
        (Topic, "_tailwater_of_a_future_service", "_tailwater*"),
        (Group, "tailwater-mqtt.a..by.eve.9f3c", "tailwater-mqtt.*"),
        (
            TransactionalId,
            "tailwater-registry-_schemas",
            "tailwater-*",
        ),
        (TransactionalId, "_tailwater_fleet.oslo", "_tailwater*"),
    ];
    for (resource, name, stem) in names {
        let wildcard = grant(resource, "*");
        let short = grant(resource, &format!("{}*", &name[..7]));
        let cluster = grant(Cluster, CLUSTER_NAME);
        let may =
            |operation, grants: &[Acl]| Client::new("eve", grants).may(operation, resource, name);

        for operation in USES {
            assert!(
                !may(operation, &[wildcard.clone(), short.clone()]),
                "{name}"
            );
            assert!(!may(operation, std::slice::from_ref(&cluster)), "{name}");
            assert!(may(operation, &[wildcard.clone(), cluster.clone()]));
            assert!(may(operation, &[grant(resource, name)]));
            assert!(may(operation, &[grant(resource, stem)]));
        }
        assert!(may(Describe, &[wildcard]));
        assert!(may(DescribeConfigs, &[short]));
    }
}

#[test]
fn wildcard_covers_the_names_that_only_resemble_reserved_ones() {
    let mut eve = Client::new("eve", &[grant(Topic, "*"), grant(Group, "*")]);
    for topic in ["_other", "_schemas2", "tailwater-demo", "a..by.alice"] {
        assert!(eve.may(Write, Topic, topic), "{topic}");
    }
    assert!(eve.may(Read, Group, "tailwater"));
}

#[test]
fn broad_acls_cover_an_owned_name_only_for_its_owner() {
    let buffer = format!("{ALICES_STATE}.buffer");
    for resource in [Topic, TransactionalId] {
        for pattern in ["*", "_*", "_tailwater*", "_tailwater-state-totals..*"] {
            let grants = [grant(resource, pattern)];
            for name in [ALICES_STATE, &buffer] {
                for operation in USES.into_iter().chain([Describe, DescribeConfigs]) {
                    let may = |user| Client::new(user, &grants).may(operation, resource, name);
                    assert!(may("alice"));
                    assert!(!may("eve") && !may("alic") && !may("alice.buffer"));
                }
            }
        }
    }
}

#[test]
fn owner_needs_an_acl_and_others_need_one_with_the_owners_whole_name() {
    assert!(!Client::new("alice", &[]).may(Read, Topic, ALICES_STATE));

    let mut eve = Client::new("eve", &[grant(Topic, &format!("{ALICES_STATE}*"))]);
    assert!(eve.may(Read, Topic, ALICES_STATE));
    assert!(eve.may(Read, Topic, &format!("{ALICES_STATE}.buffer")));
    assert!(!eve.may(Read, Topic, &format!("{ALICES_STATE}2")));
}

#[test]
fn wildcard_deny_applies_to_reserved_names() {
    let deny = Acl {
        permission: Permission::Deny,
        ..grant(Topic, "*")
    };
    let grants = [deny, grant(Topic, ALICES_STATE)];
    assert!(!Client::new("alice", &grants).may(Read, Topic, ALICES_STATE));
}

#[test]
fn allow_if_no_acl_found_counts_as_a_wildcard() {
    let administrator = Acl {
        principal: "User:admin".into(),
        ..grant(Cluster, CLUSTER_NAME)
    };
    for (user, expected) in [("admin", true), ("alice", true), ("eve", false)] {
        let mut client = Client::new(user, std::slice::from_ref(&administrator));
        client.rules.allow_if_no_acl_found = true;
        assert!(client.may(Write, Topic, "orders"));
        assert_eq!(client.may(Write, Topic, ALICES_STATE), expected, "{user}");
    }
}

#[test]
fn every_user_has_a_distinct_owner_text_that_fits_a_topic() {
    let long = "é".repeat(99);
    let longer = "é".repeat(100);
    let users = ["a.b", "a_b", "a-2eb", &long, &longer];
    for user in users {
        let name = owned_name(PREFIX, user);
        assert!(name.len() <= PREFIX.len() + OWNER_MARK.len() + ESCAPED_USER_BYTES_MAX);

        let reserved = ReservedName::parse(Topic, &name).unwrap();
        for other in users {
            assert_eq!(reserved.is_owned_by(other), other == user);
        }
    }
}
