//! The permissions that a link needs, and the ACLs and quotas that it copies.

use std::collections::BTreeSet;

use tailwater_metadata::link::{IMPORTS_MAX, LinkAction, TopicState};
use tailwater_security::{Acl, NamePattern, Operation, Permission, ResourceType};

use crate::between_sites::{SOURCE, try_act};
use crate::sites::*;

fn with_authorizers(mirror: Site) -> Sites {
    Sites::new(1, [SOURCE, mirror], |cluster| {
        let configs = [
            (
                "authorizer.class.name",
                "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            ),
            ("super.users", "User:ANONYMOUS"),
        ];
        for node in cluster.node_ids() {
            cluster
                .config_mut(node)
                .broker
                .extend(configs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        }
    })
}

fn acl(prefix: &str) -> Acl {
    Acl {
        resource: ResourceType::Topic,
        pattern: NamePattern::Prefixed,
        name: prefix.into(),
        principal: "User:app".into(),
        host: "*".into(),
        operation: Operation::Read,
        permission: Permission::Allow,
    }
}

fn literal(name: &str) -> Acl {
    Acl {
        pattern: NamePattern::Literal,
        ..acl(name)
    }
}

fn change_acls(sites: &mut Sites, site: Site, added: &[Acl], removed: &[Acl]) {
    let added = added.to_vec();
    let removed = removed.to_vec();
    let changed = sites.admin(site, async move |client| {
        client.add_acls(&added).await?;
        client.remove_acls(&removed).await
    });
    changed.unwrap();
}

#[track_caller]
fn assert_acls(sites: &mut Sites, site: Site, expected: &[Acl]) {
    let found = sites
        .admin(site, async |client| client.acls().await)
        .unwrap();
    assert_eq!(BTreeSet::from_iter(&found), BTreeSet::from_iter(expected));
}

#[test]
fn changing_a_link_needs_the_permission_to_change_acls() {
    let mirror: Site = &[2];
    let mut sites = with_authorizers(mirror);
    sites.link(mirror, SOURCE, &[]);
    sites.act(mirror, &LinkAction::Sync);
    let read = Acl {
        principal: "User:ANONYMOUS".into(),
        ..acl(TOPIC)
    };
    let configure = Acl {
        resource: ResourceType::Cluster,
        pattern: NamePattern::Literal,
        name: "kafka-cluster".into(),
        operation: Operation::AlterConfigs,
        ..read.clone()
    };
    sites
        .admin(mirror, async |client| {
            client.add_acls(&[read, configure]).await
        })
        .unwrap();
    sites
        .cluster
        .config_mut(mirror[0])
        .broker
        .insert("super.users".to_owned(), "User:admin".to_owned());
    sites.restart_leader(mirror);
    assert!(try_act(&mut sites, mirror, &LinkAction::Promote(topics())).is_err());
    sites.wait_for(mirror, TopicState::Following, Some);
    for (key, is_allowed) in [("link.source", true), ("retention.ms", false)] {
        let value = sites.admin(mirror, async move |client| {
            client.topic_config_value(TOPIC, key).await
        });
        assert_eq!(value.is_ok(), is_allowed, "{key}");
    }
}

#[test]
fn copies_acls_and_quotas_and_keeps_local_ones() {
    let local = || Acl {
        operation: Operation::Write,
        ..acl("o")
    };
    let mirror: Site = &[2];
    let mut sites = with_authorizers(mirror);
    sites
        .admin(mirror, async move |client| {
            client.add_acls(&[local()]).await
        })
        .unwrap();
    sites.link(
        mirror,
        SOURCE,
        &[("sync.acls", "true"), ("sync.quotas", "true")],
    );
    for (rate, acls) in [
        (Some(1000.0), vec![literal(TOPIC), local()]),
        (None, vec![local()]),
    ] {
        let changed = sites.admin(SOURCE, async move |client| {
            match rate {
                Some(_) => client.add_acls(&[acl("ord"), acl("unrelated")]).await?,
                None => client.remove_acls(&[acl("ord")]).await?,
            }
            client
                .set_quotas(
                    &vec![("user".to_owned(), Some("app".to_owned()))],
                    &[("producer_byte_rate".to_owned(), rate)],
                )
                .await?;
            client.quotas().await
        });
        sites.act(mirror, &LinkAction::Sync);
        let found = sites.admin(mirror, async |client| {
            Ok((
                BTreeSet::from_iter(client.acls().await?),
                client.quotas().await?,
            ))
        });
        assert_eq!(
            found.unwrap(),
            (BTreeSet::from_iter(acls), changed.unwrap())
        );
    }
    assert_eq!(sites.wait_for_link(mirror, |it| Some(it.notes.len())), 1);
}

#[test]
fn narrows_grants_to_what_is_mirrored_and_keeps_denials() {
    let mirror: Site = &[2];
    let mut sites = with_authorizers(mirror);
    sites.commit(SOURCE, 0);
    sites.on(SOURCE, async |client, node| {
        client
            .commit_offset(node, "*", ("", -1), PARTITION, 0)
            .await?;
        client.create_topic(node, "_schemas", &[SOURCE], &[]).await
    });
    let to = |operation, name| Acl {
        operation,
        ..literal(name)
    };
    let on = |resource, name| Acl {
        resource,
        ..literal(name)
    };
    let denial = Acl {
        permission: Permission::Deny,
        ..acl("ord")
    };
    let original = [
        to(Operation::All, "*"),
        on(ResourceType::Group, "*"),
        on(ResourceType::TransactionalId, "*"),
        denial.clone(),
    ];
    change_acls(&mut sites, SOURCE, &original, &[]);
    sites.link(mirror, SOURCE, &[("sync.acls", "true")]);
    sites.act(mirror, &LinkAction::Sync);
    let narrowed = [
        to(Operation::All, TOPIC),
        denial,
        to(Operation::Describe, "_schemas"),
        to(Operation::DescribeConfigs, "_schemas"),
        on(ResourceType::Group, "group"),
    ];
    assert_acls(&mut sites, mirror, &narrowed);
    assert!(
        sites
            .wait_for_link(mirror, |it| Some(it.notes.concat()))
            .contains("no transactional ID: 3")
    );

    sites.link(SOURCE, mirror, &[("sync.acls", "true")]);
    sites.act(SOURCE, &LinkAction::Freeze(topics()));
    sites.act(mirror, &LinkAction::Promote(topics()));
    let reversal = sites.reversal(SOURCE, mirror);
    sites.act(SOURCE, &reversal);
    sites.act(SOURCE, &LinkAction::Sync);
    assert_acls(&mut sites, SOURCE, &original);

    sites.set(SOURCE, "sync.acls", "false");
    change_acls(&mut sites, SOURCE, &[], &original);
    sites.act(mirror, &LinkAction::Sync);
    assert_acls(&mut sites, mirror, &narrowed[..2]);
}

#[test]
fn too_many_acls_are_an_error_and_do_not_delay_a_revocation() {
    const GROUPS: usize = 100;
    let mirror: Site = &[2];
    let mut sites = with_authorizers(mirror);
    let revoked = [Acl {
        operation: Operation::Write,
        ..acl("o")
    }];
    change_acls(&mut sites, SOURCE, &[acl("o"), revoked[0].clone()], &[]);
    sites.commit(SOURCE, 0);
    for group in 1..GROUPS {
        sites.on(SOURCE, async move |client, node| {
            client
                .commit_offset(node, &group.to_string(), ("", -1), PARTITION, 0)
                .await
        });
    }
    sites.link(mirror, SOURCE, &[("sync.acls", "true")]);
    sites.act(mirror, &LinkAction::Sync);
    let grants = Vec::from_iter((0..IMPORTS_MAX / GROUPS).map(|user| Acl {
        resource: ResourceType::Group,
        principal: format!("User:{user}").into(),
        ..literal("*")
    }));
    change_acls(&mut sites, SOURCE, &grants, &revoked);
    let error = try_act(&mut sites, mirror, &LinkAction::Sync).unwrap_err();
    assert!(error.contains("at most 20000 ACLs"), "{error}");
    assert_acls(&mut sites, mirror, &[literal(TOPIC)]);
    change_acls(&mut sites, mirror, &grants, &[]);
    sites.act(mirror, &LinkAction::Sync);
}

#[test]
fn acls_follow_the_prefix_and_leave_other_topics_alone() {
    let deny = |acl| Acl {
        permission: Permission::Deny,
        principal: "User:intruder".into(),
        ..acl
    };
    let write = |name| Acl {
        operation: Operation::Write,
        ..literal(name)
    };
    let mirror: Site = &[2];
    let mut sites = with_authorizers(mirror);
    sites.on(SOURCE, async |client, node| {
        let compact = [("cleanup.policy", "compact")];
        client
            .create_topic(node, "_schemas", &[SOURCE], &compact)
            .await
    });
    let on_source = [
        acl("ord"),
        write(TOPIC),
        deny(literal("*")),
        // On the source, this name is not that of a mirrored topic.
        deny(write("east.orders")),
    ];
    change_acls(&mut sites, SOURCE, &on_source, &[]);

    sites.link(
        mirror,
        SOURCE,
        &[("sync.acls", "true"), ("topic.prefix", "east.")],
    );
    sites.act(mirror, &LinkAction::Sync);
    let grants = [literal("east.orders"), write("east.orders")];
    let denials = [deny(acl("east.")), deny(literal("_schemas"))];
    assert_acls(&mut sites, mirror, &[grants.clone(), denials].concat());

    change_acls(&mut sites, SOURCE, &[], &[deny(literal("*"))]);
    sites.act(mirror, &LinkAction::Sync);
    assert_acls(&mut sites, mirror, &grants);
}
