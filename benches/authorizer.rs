//! Benchmarks one authorization decision: `cargo bench -p tailwater-benches --bench authorizer`.
//! The ACL store has 100,000 entries for other users and 100 for the measured user. Measures both a
//! cached decision and a decision after an ACL change.
#![allow(missing_docs, reason = "criterion's macros make public items")]

use std::hint::black_box;
use std::net::Ipv4Addr;

use criterion::{Criterion, criterion_group, criterion_main};
use tailwater_security::{
    Acl, Acls, CachingAuthorizer, NamePattern, Operation, Permission, Principal, ResourceType,
    Rules,
};

fn entry(user: &str, topic: &str) -> Acl {
    Acl {
        resource: ResourceType::Topic,
        pattern: NamePattern::Literal,
        name: topic.into(),
        principal: format!("User:{user}").into(),
        host: "*".into(),
        operation: Operation::Read,
        permission: Permission::Allow,
    }
}

fn decisions(criterion: &mut Criterion) {
    let mut acls = Acls::default();
    for number in 0..100_000 {
        acls.insert(&entry(
            &format!("user-{}", number % 1000),
            &format!("topic-{number}"),
        ));
    }
    let topics: Vec<String> = (0..100).map(|number| format!("orders-{number}")).collect();
    for topic in &topics {
        acls.insert(&entry("alice", topic));
    }
    let rules = Rules::default();
    let authorizer = || {
        CachingAuthorizer::new(
            Principal::user("alice").expect("a valid name"),
            Ipv4Addr::LOCALHOST.into(),
        )
    };
    let mut known = authorizer();
    let check = |authorizer: &mut CachingAuthorizer, version, topic: &str| {
        authorizer.is_allowed(
            version,
            (&rules, &acls),
            Operation::Read,
            ResourceType::Topic,
            topic,
        )
    };
    criterion.bench_function("cached decision", |bencher| {
        bencher.iter(|| assert!(check(&mut known, 1, black_box("orders-7"))));
    });
    let mut version = 0;
    criterion.bench_function("after an ACL change", |bencher| {
        let mut fresh = authorizer();
        bencher.iter(|| {
            version += 1;
            assert!(check(&mut fresh, version, black_box("orders-7")));
        });
    });
}

criterion_group!(benches, decisions);
criterion_main!(benches);
