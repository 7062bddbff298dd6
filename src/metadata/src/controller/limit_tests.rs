//! The limits of [`crate::limits`], as the controller enforces them.

use std::sync::Arc;

use tailwater_security::{
    Acl, AclFilter, Entity, EntityName, Filter, NamePattern, Operation, PatternFilter, Permission,
    ResourceType, Token,
};
use uuid::Uuid;

use super::*;
use crate::config::{Alteration, ConfigChange, ConfigOperation, ConfigResource, ResourceKind};
use crate::error_code::{INVALID_REQUEST, NONE, POLICY_VIOLATION, UNACCEPTABLE_CREDENTIAL};
use crate::limits::{self, NAME_BYTES_MAX};
use crate::request::{AlterQuotasRequest, CreateTokenRequest};
use crate::security::SecurityRecord;
use crate::{CreateTopic, Requester};

fn controller() -> Controller {
    Controller::new(MetadataState::new(Arc::default()), 1, Nodes::one(1))
}

fn apply(controller: &mut Controller, changes: impl IntoIterator<Item = SecurityRecord>) {
    controller.apply_all(
        (),
        changes.into_iter().map(MetadataRecord::Secure).collect(),
    );
}

fn code(outcome: &SecurityResult<()>) -> i16 {
    outcome.as_ref().err().map_or(NONE, SecurityError::code)
}

fn code_of<T>(result: &Result<T, MetadataError>) -> i16 {
    result.as_ref().err().map_or(NONE, MetadataError::code)
}

/// Returns a name of exactly `bytes` that is unique to `index`.
fn name(index: usize, bytes: usize) -> Arc<str> {
    let index = index.to_string();
    ("0".repeat(bytes - index.len()) + &index).into()
}

fn token(id: usize, owner: &str, requester: &str, renewers: &[Arc<str>]) -> Token {
    Token {
        id: name(id, 22),
        owner: owner.into(),
        requester: requester.into(),
        renewers: renewers.to_vec(),
        issued_ms: 0,
        expires_ms: 10,
        max_ms: 10,
    }
}

fn create_token(controller: &mut Controller, token: Token) -> i16 {
    let requester = Requester::Administrator;
    code(&controller.create_token(CreateTokenRequest { token, requester }, &mut Vec::new()))
}

fn acl(name: Arc<str>) -> Acl {
    Acl {
        resource: ResourceType::Group,
        pattern: NamePattern::Literal,
        name,
        principal: "User:a".into(),
        host: "*".into(),
        operation: Operation::Read,
        permission: Permission::Allow,
    }
}

#[test]
fn a_token_has_a_maximum_size() {
    for (renewers, bytes, expected) in [
        (100, 100, NONE),
        (101, 1, POLICY_VIOLATION),
        (1, NAME_BYTES_MAX, NONE),
        (1, NAME_BYTES_MAX + 1, INVALID_REQUEST),
        (16, NAME_BYTES_MAX, POLICY_VIOLATION),
    ] {
        let token = token(0, "a", "a", &vec![name(0, bytes); renewers]);
        assert_eq!(create_token(&mut controller(), token), expected);
    }
    let token = token(0, &name(0, NAME_BYTES_MAX + 1), "a", &[]);
    assert_eq!(create_token(&mut controller(), token), INVALID_REQUEST);
}

#[test]
fn expired_tokens_are_evicted_at_the_total_limit() {
    let nth = |index| token(index, &name(index, 5), &name(index, 5), &[]);
    let mut controller = controller();
    let full = limits::TOKENS.max.count;
    apply(
        &mut controller,
        (0..full).map(nth).map(SecurityRecord::SetToken),
    );
    assert_eq!(create_token(&mut controller, nth(full)), POLICY_VIOLATION);
    let later = Token {
        issued_ms: 11,
        ..nth(full)
    };
    assert_eq!(create_token(&mut controller, later), NONE);
    assert_eq!(controller.security().tokens.size(), 1);
}

#[test]
fn acls_are_limited_per_field_and_in_total() {
    let create = |acls| code(&controller().create_acls(acls, &mut Vec::new()));
    let long = name(0, NAME_BYTES_MAX + 1);
    let short = acl(name(0, NAME_BYTES_MAX));
    let principal = Acl {
        principal: long.clone(),
        ..short.clone()
    };
    let host = Acl {
        host: long.clone(),
        ..short.clone()
    };
    assert_eq!(create(vec![short]), NONE);
    for oversized in [acl(long), principal, host] {
        assert_eq!(create(vec![oversized]), INVALID_REQUEST);
    }
    let max = limits::ACLS.max;
    for (count, bytes) in [(max.count + 1, 6), (max.bytes / 1_000, 1_000)] {
        let acls = (0..count).map(|index| acl(name(index, bytes)));
        assert_eq!(create(acls.collect()), POLICY_VIOLATION);
    }
}

#[test]
fn stored_metadata_above_the_limits_is_replayed_and_can_be_deleted() {
    let mut controller = controller();
    let acls = (0..2_200).map(|index| acl(name(index, 32_000)));
    let token = token(0, "a", "a", &vec![name(0, 32_000); 100]);
    let changes = [
        SecurityRecord::AddAcls(acls.collect()),
        SecurityRecord::SetToken(token),
    ];
    apply(&mut controller, changes);
    let snapshot = controller.state().snapshot();
    let state = MetadataState::replay(Arc::default(), Some(&snapshot), [[0; 0]; 0]).unwrap();
    let mut controller = Controller::new(state, 2, Nodes::one(1));
    let one_more = controller.create_acls(vec![acl(name(0, 1))], &mut Vec::new());
    assert_eq!(code(&one_more), POLICY_VIOLATION);
    let all = AclFilter {
        resource: Filter::from_code(1).unwrap(),
        pattern: PatternFilter::from_code(1).unwrap(),
        name: None,
        principal: None,
        host: None,
        operation: Filter::from_code(1).unwrap(),
        permission: Filter::from_code(1).unwrap(),
    };
    let mut changes = Vec::new();
    controller.delete_acls(&[all], &mut changes).unwrap();
    for change in &changes {
        assert!(MetadataRecord::Secure(change.clone()).encode().len() < 1 << 20);
    }
    apply(&mut controller, changes);
    assert_eq!(controller.security().acl_usage, limits::Usage::default());
}

#[test]
fn credentials_are_limited_within_one_request() {
    let accepted = |count, name_bytes, salt_bytes, error| {
        let upsertions = (0..count).map(|index| Upsertion {
            user: name(index, name_bytes),
            mechanism: 1,
            iterations: 4_096,
            salt: vec![0; salt_bytes],
            salted: vec![0; 32],
        });
        let outcomes =
            controller().alter_credentials(Vec::new(), upsertions.collect(), &mut Vec::new());
        assert_eq!(code(&outcomes.last().unwrap().1), error);
        outcomes
            .iter()
            .filter(|(_, outcome)| outcome.is_ok())
            .count()
    };
    assert_eq!(
        accepted(1, NAME_BYTES_MAX + 1, 1, UNACCEPTABLE_CREDENTIAL),
        0
    );
    assert_eq!(accepted(1, 1, 1_025, UNACCEPTABLE_CREDENTIAL), 0);
    let max = limits::CREDENTIALS.max;
    assert_eq!(
        accepted(9_000, 1_024, 1_024, POLICY_VIOLATION),
        max.bytes / 2_048
    );
    assert_eq!(accepted(max.count + 1, 6, 1, POLICY_VIOLATION), max.count);
}

#[test]
fn quotas_are_limited_within_one_request() {
    let code_after = |count: usize, bytes| {
        let alterations = (0..=count).map(|index| QuotaAlteration {
            entity: Entity {
                client: Some(EntityName::One(name(index, bytes))),
                ..Entity::default()
            },
            quotas: vec![("producer_byte_rate".to_owned(), Some(1.0))],
        });
        let request = AlterQuotasRequest {
            alterations: alterations.collect(),
            validate_only: false,
            requester: Requester::Administrator,
        };
        let results = controller().alter_all_quotas(request, &mut Vec::new());
        assert!(results[..count].iter().all(Result::is_ok));
        code(&results[count])
    };
    let max = limits::QUOTAS.max;
    assert_eq!(code_after(0, NAME_BYTES_MAX + 1), INVALID_REQUEST);
    assert_eq!(code_after(max.bytes / 1_024, 1_024), POLICY_VIOLATION);
    assert_eq!(code_after(max.count, 6), POLICY_VIOLATION);
}

fn alter(
    controller: &mut Controller,
    kind: ResourceKind,
    name: &str,
    alteration: Alteration,
) -> i16 {
    let name = name.to_owned();
    let resource = ConfigResource { kind, name };
    let change = ConfigChange {
        resource,
        alteration,
    };
    let decision = controller.alter_configs(&[change], false, &Requester::Administrator);
    code_of(&decision.response[0].1)
}

#[test]
fn dynamic_broker_configs_are_limited() {
    let max = limits::BROKER_CONFIGS.max;
    for (count, bytes, expected) in [
        (max.count, 4, NONE),
        (max.count + 1, 4, POLICY_VIOLATION),
        (10, 30_000, POLICY_VIOLATION),
    ] {
        let key = |index| format!("listener.name.{}.num.io.threads", name(index, bytes));
        let configs = (0..count).map(|index| (key(index), Some("1".to_owned())));
        let replace = Alteration::Replace(configs.collect());
        assert_eq!(
            alter(&mut controller(), ResourceKind::Broker, "", replace),
            expected
        );
    }
}

#[test]
fn topic_configs_are_limited_per_value_and_over_all_topics() {
    const KEY: &str = "leader.replication.throttled.replicas";
    let value = |bytes: usize| Some(format!("0:{}", name(0, bytes - 2)));
    let topic = |index: usize| CreateTopic {
        name: format!("t{index}"),
        num_partitions: 1,
        replication_factor: 1,
        assignments: Vec::new(),
        configs: vec![(KEY.to_owned(), value(32_000))],
    };
    let fitting = limits::TOPIC_CONFIGS.max.bytes / (KEY.len() + 32_000);
    let ids = (1..).map(Uuid::from_u128);
    let topics: Vec<_> = (0..=fitting).map(topic).zip(ids).collect();
    let mut controller = controller();
    let outcomes = controller
        .create_topics(&topics, false, &Requester::Administrator)
        .response;
    assert_eq!(code_of(&outcomes[fitting].1), POLICY_VIOLATION);
    assert_eq!(controller.state().image().topic_count(), fitting);
    let mut change = |key: &str, operation, bytes| {
        let operations = Alteration::Operations(vec![ConfigOperation {
            name: key.to_owned(),
            operation,
            value: value(bytes),
        }]);
        alter(&mut controller, ResourceKind::Topic, "t0", operations)
    };
    let set = 0;
    let append = 2;
    assert_eq!(
        change(KEY, append, 1_000),
        crate::error_code::INVALID_CONFIG
    );
    let other_key = "follower.replication.throttled.replicas";
    assert_eq!(change(other_key, set, 32_100), POLICY_VIOLATION);
    assert_eq!(change(KEY, set, 3), NONE);
    controller.state().image().check_invariants();
}
