//! Valid steps for a cluster's controller, from which the seed inputs are made.

use std::collections::BTreeMap;

use tailwater_metadata::cluster_request::*;
use tailwater_metadata::config::{
    Alteration, ConfigChange, ConfigOperation, ConfigResource, ResourceKind,
};
use tailwater_metadata::request::*;
use tailwater_metadata::{
    BrokerIdentity, ControllerRequest, CreatePartitions, CreateTopic, Endpoint, JournalMark,
    JournalMarkUpdate, METADATA_FORMAT_FEATURE, Origin, Phase, QuotaAlteration, Requester,
    SourceEpoch, SourceTopic, TopicKey, Upsertion, supported_features,
};
use tailwater_security::{
    Acl, AclFilter, Entity, EntityName, Filter, NamePattern, Operation, PatternFilter, Permission,
    ResourceType, Token,
};
use uuid::Uuid;

use crate::controller::Step;

/// The ID of the topic `t`.
const TOPIC_ID: Uuid = Uuid::from_u128(1);

/// Returns the steps that form a cluster of brokers 1 to 4 with the topic `t`.
pub fn formation() -> Vec<Step> {
    let mut steps = vec![Step::Failover(3)];
    for id in 1..=4 {
        steps.extend([register(id, 1), heartbeat(id, false)]);
    }
    let topic = CreateTopic {
        assignments: vec![(0, vec![1, 2, 3]), (1, vec![2, 3, 4])],
        ..topic("t", -1)
    };
    steps.push(create(topic, TOPIC_ID));
    steps
}

/// Returns short histories that follow [`formation`]. Together they have every kind of request.
pub fn histories() -> Vec<Vec<Step>> {
    let fail = |id| Step::Refused(id);
    let unregister = request(UnregisterBrokerRequest { broker_id: 1 });
    let lose = Step::Current(ControllerRequest::from(ReportLostReplicasRequest {
        broker_id: 2,
        broker_epoch: 0,
        partitions: vec![(TOPIC_ID, 0)],
    }));
    vec![
        vec![
            register(1, 2),
            heartbeat(1, false),
            isr(&[1, 2, 3]),
            Step::Wait(31_000),
        ],
        vec![heartbeat(2, true), Step::Wait(400), Step::Failover(1)],
        vec![isr(&[1]), fail(1), elect(true), lose, unregister],
        vec![reassign(Some(&[4, 2])), isr(&[1, 2, 3, 4]), elect(false)],
        vec![reassign(Some(&[4])), fail(2), reassign(None)],
        vec![
            configure(ResourceKind::Broker, "1", "broker.maintenance", "true"),
            configure(ResourceKind::Broker, "2", "cordoned.log.dirs", "*"),
            configure(ResourceKind::Broker, "", "min.insync.replicas", "3"),
            configure(
                ResourceKind::Topic,
                "t",
                "unclean.leader.election.enable",
                "true",
            ),
        ],
        topics(),
        acls(),
        credentials_and_quotas(),
        tokens(),
        mirrors(),
        quorum(),
        vec![
            request(ReportBucketConflictRequest {
                topic_id: TOPIC_ID,
                partition: 0,
                leader_epoch: 0,
            }),
            request(SetJournalMarksRequest {
                updates: vec![JournalMarkUpdate {
                    topic_id: TOPIC_ID,
                    partition: 0,
                    leader_epoch: 0,
                    mark: JournalMark::default(),
                    lost: None,
                }],
            }),
            configure(ResourceKind::Broker, "", "remote.storage.conflict", "adopt"),
        ],
    ]
}

fn request(request: impl Into<ControllerRequest>) -> Step {
    Step::Request(request.into())
}

fn register(id: i32, generation: u64) -> Step {
    let endpoint = |listener: &str, port| Endpoint {
        listener: listener.to_owned(),
        host: format!("node{id}"),
        port,
    };
    let identity = BrokerIdentity {
        id,
        incarnation: Uuid::from_u128(generation.into()),
        directory: Uuid::from_u128(1),
        generation,
        metadata_directory: Uuid::from_u128(1),
        cluster_endpoint: endpoint("CLUSTER", 9093),
        listeners: vec![endpoint("PLAINTEXT", 9092)],
        rack: Some((id / 2).to_string()),
        shards: 2,
        log_shards: 2,
        features: supported_features(&Default::default()),
    };
    request(RegisterBrokerRequest {
        identity,
        may_have_lost_records: false,
        cached_topics: Default::default(),
        static_min_isr: None,
    })
}

fn heartbeat(broker_id: i32, wants_shutdown: bool) -> Step {
    Step::Current(ControllerRequest::from(BrokerHeartbeatRequest {
        broker_id,
        broker_epoch: 0,
        metadata_version: 0,
        is_ready: true,
        wants_shutdown,
        ..BrokerHeartbeatRequest::default()
    }))
}

fn isr(ids: &[i32]) -> Step {
    let change = IsrChange {
        topic_id: TOPIC_ID,
        partition: 0,
        leader_epoch: 0,
        partition_epoch: 0,
        new_isr: ids
            .iter()
            .map(|&id| IsrMember {
                id,
                broker_epoch: -1,
            })
            .collect(),
    };
    Step::Current(ControllerRequest::from(AlterPartitionRequest {
        broker_id: 1,
        broker_epoch: 1,
        changes: vec![change],
    }))
}

fn elect(is_unclean: bool) -> Step {
    request(ElectLeadersRequest {
        is_unclean,
        partitions: is_unclean.then(|| vec![("t".to_owned(), 0)]),
    })
}

fn reassign(target: Option<&[i32]>) -> Step {
    request(AlterReassignmentsRequest {
        reassignments: vec![("t".to_owned(), 0, target.map(Into::into))],
        allow_replication_factor_change: true,
    })
}

fn configure(kind: ResourceKind, name: &str, key: &str, value: &str) -> Step {
    let name = name.to_owned();
    let change = ConfigChange {
        resource: ConfigResource { kind, name },
        alteration: Alteration::Operations(vec![ConfigOperation::set(key, value)]),
    };
    request(AlterConfigsRequest {
        changes: vec![change],
        validate_only: false,
        requester: Requester::Administrator,
    })
}

fn topic(name: &str, num_partitions: i32) -> CreateTopic {
    CreateTopic {
        name: name.to_owned(),
        num_partitions,
        replication_factor: -1,
        assignments: Vec::new(),
        configs: vec![("retention.ms".to_owned(), Some("1000".to_owned()))],
    }
}

fn create(topic: CreateTopic, id: Uuid) -> Step {
    request(CreateTopicsRequest {
        topics: vec![(topic, id)],
        validate_only: false,
        requester: Requester::Administrator,
    })
}

fn topics() -> Vec<Step> {
    let grow = |name: &str, count, assignments| CreatePartitions {
        name: name.to_owned(),
        count,
        assignments,
    };
    vec![
        create(topic("u", 3), Uuid::from_u128(2)),
        request(CreatePartitionsRequest {
            topics: vec![grow("t", 3, Some(vec![vec![4, 1, 2]])), grow("u", 4, None)],
            validate_only: false,
            requester: Requester::Administrator,
        }),
        request(DeleteTopicsRequest {
            topics: vec![TopicKey::Name("u".into()), TopicKey::Id(TOPIC_ID)],
            requester: Requester::Administrator,
        }),
    ]
}

fn acls() -> Vec<Step> {
    let acl = Acl {
        resource: ResourceType::Topic,
        pattern: NamePattern::Prefixed,
        name: "t".into(),
        principal: "User:alice".into(),
        host: "127.0.0.1".into(),
        operation: Operation::Read,
        permission: Permission::Allow,
    };
    let filter = AclFilter {
        resource: Filter::One(ResourceType::Topic),
        pattern: PatternFilter::Match,
        name: Some("t".into()),
        principal: None,
        host: None,
        operation: Filter::Any,
        permission: Filter::Any,
    };
    vec![
        request(CreateAclsRequest { acls: vec![acl] }),
        request(DeleteAclsRequest {
            filters: vec![filter],
        }),
    ]
}

fn credentials_and_quotas() -> Vec<Step> {
    let upsertion = Upsertion {
        user: "alice".into(),
        mechanism: 1,
        iterations: 4096,
        salt: vec![1; 4],
        salted: vec![2; 4],
    };
    let entity = Entity {
        user: Some(EntityName::One("alice".into())),
        client: Some(EntityName::Default),
        ip: None,
    };
    vec![
        request(AlterCredentialsRequest {
            deletions: vec![("u".into(), 1)],
            upsertions: vec![upsertion],
        }),
        request(AlterQuotasRequest {
            alterations: vec![QuotaAlteration {
                entity,
                quotas: vec![("producer_byte_rate".to_owned(), Some(1024.0))],
            }],
            validate_only: false,
            requester: Requester::Administrator,
        }),
    ]
}

fn tokens() -> Vec<Step> {
    let token = Token {
        id: "1".into(),
        owner: "User:alice".into(),
        requester: "User:alice".into(),
        renewers: vec!["User:bob".into()],
        issued_ms: 1,
        expires_ms: 3,
        max_ms: 5,
    };
    vec![
        request(CreateTokenRequest {
            token,
            requester: Requester::Administrator,
        }),
        request(SetTokenExpiryRequest {
            token_id: "1".into(),
            principal: "User:bob".into(),
            period_ms: 2,
            now_ms: 2,
        }),
        request(RemoveExpiredTokensRequest { now_ms: 6 }),
    ]
}

/// Returns the requests for mirror topics.
fn mirrors() -> Vec<Step> {
    let topic_id = TOPIC_ID;
    let source = SourceTopic {
        name: "u".into(),
        origin: Origin {
            source: "source:9092".into(),
            cluster_id: "source".into(),
            topic_id,
            epochs: vec![0],
            phase: Phase::Following,
            link: "l".into(),
            ..Origin::default()
        },
        overrides: BTreeMap::new(),
    };
    let epoch = SourceEpoch {
        topic_id,
        partition: 0,
        leader_epoch: 1,
        truncated_in: Some(1),
    };
    vec![
        request(MirrorRequest::Sync {
            source: Box::new(source),
            new_topic_id: Uuid::from_u128(3),
        }),
        request(MirrorRequest::RaiseEpochs(vec![epoch])),
        request(MirrorRequest::Hold(topic_id, "reason".to_owned())),
        request(MirrorRequest::Mark(topic_id, vec![(0, Default::default())])),
        request(MirrorRequest::Act {
            link: "l".to_owned(),
            action: tailwater_metadata::link::LinkAction::Promote(vec!["u".to_owned()]),
        }),
        request(MirrorRequest::EndPromotions(vec![(topic_id, Vec::new())])),
        request(MirrorRequest::Delete(topic_id)),
        request(tailwater_metadata::request::MirrorBatchRequest {
            requests: vec![MirrorRequest::RaiseEpochs(vec![epoch])],
        }),
    ]
}

fn quorum() -> Vec<Step> {
    let node_id = 4;
    let directory = Uuid::from_u128(1);
    vec![
        request(AllocateProducerIdsRequest),
        request(UpdateFeaturesRequest {
            updates: [(METADATA_FORMAT_FEATURE.to_owned(), (1, false))].into(),
            validate_only: false,
        }),
        request(DescribeQuorumRequest),
        request(AddVoterRequest { node_id, directory }),
        request(RemoveVoterRequest { node_id, directory }),
        request(FinishRemoteDeletionsRequest {
            topic_ids: vec![Uuid::from_u128(1)],
        }),
        request(ShortenGracePeriodsRequest {
            remaining_ms: vec![(Uuid::from_u128(1), 0)],
        }),
    ]
}
