//! Tests of the access scopes and staleness of regular expression matches.

use super::*;
use crate::RegexMatches;

fn scoped(
    request: ConsumerHeartbeat,
    scope: &str,
    topics: &[&str],
    metadata_version: u64,
) -> ConsumerHeartbeat {
    ConsumerHeartbeat {
        topic_regex: Some(".*".into()),
        access_scope: Some(scope.into()),
        regex_matches: Some(RegexMatches {
            regex: ".*".into(),
            topics: topics.iter().map(|name| Arc::from(*name)).collect(),
            metadata_version,
        }),
        ..request
    }
}

fn is_unresolved(harness: &mut Harness, scope: &str) -> bool {
    let to = harness.send(Request::ConsumerHeartbeat(ConsumerHeartbeat {
        regex_matches: None,
        ..scoped(joining("b", &[]), scope, &[], 0)
    }));
    matches!(
        harness.replies[&to],
        Reply::ConsumerHeartbeat(Err(GroupError::UnresolvedRegex(_)))
    )
}

#[test]
fn matches_are_shared_only_within_a_scope_and_until_the_coordinator_reloads() {
    let mut harness = Harness::without_initial_delay();
    harness
        .heartbeat(scoped(joining("a", &[]), "x", &["alpha"], 2))
        .unwrap();
    assert!(is_unresolved(&mut harness, "y"));
    assert!(!is_unresolved(&mut harness, "x"));
    assert_eq!(
        harness.description().members[0].topic_regex.as_deref(),
        Some(".*")
    );
    harness.restart(harness.log.len());
    assert!(is_unresolved(&mut harness, "x"));
}

#[test]
fn older_matches_do_not_replace_newer_ones() {
    let mut harness = Harness::without_initial_delay();
    harness
        .heartbeat(scoped(joining("a", &[]), "x", &[], 2))
        .unwrap();
    let late = harness
        .heartbeat(scoped(request("a", 1), "x", &["alpha"], 1))
        .unwrap();
    assert_eq!((late.member_epoch, late.assignment), (1, None));
}

#[test]
fn new_scope_with_the_same_matches_does_not_rebalance() {
    let mut harness = Harness::without_initial_delay();
    harness
        .heartbeat(scoped(joining("a", &[]), "x", &["alpha"], 2))
        .unwrap();
    let moved = harness
        .heartbeat(scoped(request("a", 1), "y", &["alpha"], 2))
        .unwrap();
    assert_eq!((moved.member_epoch, moved.assignment), (1, None));
    let denied = harness
        .heartbeat(scoped(request("a", 1), "z", &[], 2))
        .unwrap();
    assert_eq!(denied.assignment, Some(vec![]));
}

#[test]
fn denied_topic_is_revoked_even_without_memory_for_new_matches() {
    let mut harness = Harness::without_initial_delay();
    harness
        .heartbeat(scoped(joining("a", &[]), "x", &["alpha"], 2))
        .unwrap();
    let id = Uuid::from_u128(9);
    harness.topics.0.insert(
        "wide".into(),
        TopicInfo {
            id,
            partitions: 10_000,
        },
    );
    harness.budget = harness.coordinator.bytes() + 20_000;
    let reply = harness
        .heartbeat(scoped(request("a", 1), "x", &["wide"], 3))
        .unwrap();
    assert_eq!(reply.assignment, Some(vec![]));
}
