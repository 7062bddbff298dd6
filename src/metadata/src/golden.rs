//! Tests that pin the bytes of metadata records and snapshots. Existing data directories must stay
//! readable, so a format change needs a new version, not an edit of `golden.txt`.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_security::{
    Acl, Credential, Entity, EntityName, NamePattern, Operation, Permission, QuotaKey,
    ResourceType, Scram, Token,
};
use uuid::Uuid;

use crate::config::BrokerScope;
use crate::security::{SECRET_BYTES, SecurityRecord};
use crate::{Handover, Item, MetadataRecord, MetadataState, Origin, Phase};
use crate::{Placement, PlacementCause, PlacementReason, Saturation};

/// One line of hexadecimal for each of [`records`], and a last one for the snapshot of the state
/// that they produce, in format version 1.
const GOLDEN: &str = include_str!("golden.txt");

fn security_records() -> Vec<SecurityRecord> {
    let acl = |name: &str| Acl {
        resource: ResourceType::Topic,
        pattern: NamePattern::Prefixed,
        name: name.into(),
        principal: "User:a".into(),
        host: "*".into(),
        operation: Operation::Read,
        permission: Permission::Allow,
    };
    let credential = Credential {
        salt: [1].into(),
        stored_key: [2].into(),
        server_key: [3].into(),
        iterations: 4096,
    };
    let token = Token {
        id: "t".into(),
        owner: "User:a".into(),
        requester: "User:b".into(),
        renewers: vec!["User:c".into()],
        issued_ms: 1,
        expires_ms: 2,
        max_ms: 3,
    };
    let entity = Entity {
        user: Some(EntityName::Default),
        client: Some(EntityName::One("c".into())),
        ip: None,
    };

    vec![
        SecurityRecord::AddAcls(vec![acl("a"), acl("b")]),
        SecurityRecord::RemoveAcls(vec![acl("a")]),
        SecurityRecord::SetCredential("a".into(), Scram::Sha256, Some(credential)),
        SecurityRecord::SetCredential("a".into(), Scram::Sha512, None),
        SecurityRecord::SetSecret([7; SECRET_BYTES]),
        SecurityRecord::SetToken(token),
        SecurityRecord::RemoveToken("u".into()),
        SecurityRecord::SetQuotas(entity, [(QuotaKey::Fetch, 0.5)].into()),
    ]
}

/// Returns a metadata log with every type of record.
fn records() -> Vec<MetadataRecord> {
    let [id, mirror, deleted] = [1, 2, 3].map(Uuid::from_u128);
    let map = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
    let origin = |phase| {
        Arc::new(Origin {
            source: "host:9092".into(),
            cluster_id: "c".into(),
            topic_id: Uuid::from_u128(4),
            epochs: vec![5],
            phase,
            ..Origin::default()
        })
    };
    let handovers = vec![Handover {
        offset: 7,
        aborted: 8,
    }];

    let mut records = vec![
        MetadataRecord::CreateTopic {
            id,
            name: "t".into(),
            partitions: 3,
            created_generation: 9,
            overrides: map("retention.ms", "5"),
        },
        MetadataRecord::DeleteTopic { id: deleted },
        MetadataRecord::SetPartitions { id, partitions: 4 },
        MetadataRecord::SetTopicOverrides {
            id,
            overrides: map("retention.ms", "6"),
        },
        MetadataRecord::SetBrokerValues {
            scope: BrokerScope::AllBrokers,
            values: map("log.retention.ms", "7"),
        },
        MetadataRecord::SetBrokerValues {
            scope: BrokerScope::ThisBroker,
            values: map("log.retention.ms", "8"),
        },
        MetadataRecord::GrantProducerIds { end: 1000 },
        MetadataRecord::CreateMirror {
            id: mirror,
            name: "s".into(),
            overrides: BTreeMap::new(),
            origin: origin(Phase::Following),
        },
        MetadataRecord::SetOrigin {
            id: mirror,
            origin: origin(Phase::Promoting { generation: 6 }),
        },
        MetadataRecord::SetOrigin {
            id: mirror,
            origin: origin(Phase::Promoted {
                generation: 6,
                handovers,
            }),
        },
    ];
    records.extend(security_records().into_iter().map(MetadataRecord::Secure));
    records
}

/// The owned item of [`owner_record`], as the record and a snapshot have it.
const OWNED_ITEM: &str = "010000000000000000000000000000000106000000557365723a61";

fn owner_record() -> MetadataRecord {
    MetadataRecord::SetOwner {
        item: Item::Partitions(Uuid::from_u128(1)),
        owner: "User:a".into(),
    }
}

fn replay(records: impl IntoIterator<Item = MetadataRecord>) -> MetadataState {
    let log = records.into_iter().map(|record| record.encode());
    MetadataState::replay(Arc::default(), None, log).unwrap()
}

/// Returns the golden snapshot after its version. Later versions append to it.
fn snapshot_body() -> &'static str {
    GOLDEN.lines().last().unwrap().strip_prefix("01").unwrap()
}

fn from_hex(hex: &str) -> Vec<u8> {
    let byte_at = |index| u8::from_str_radix(&hex[index..index + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte_at).collect()
}

fn load_snapshot(hex: &str) -> MetadataState {
    MetadataState::replay(Arc::default(), Some(&from_hex(hex)), [b""; 0]).unwrap()
}

#[test]
fn record_formats_are_stable() {
    assert_eq!(records().len() + 1, GOLDEN.lines().count());
    for (record, hex) in records().into_iter().zip(GOLDEN.lines()) {
        assert_eq!(format!("{:x}", record.encode()), hex);
        assert_eq!(MetadataRecord::decode(&from_hex(hex)).unwrap(), record);
    }
    assert_eq!(
        format!("{:x}", owner_record().encode()),
        format!("0113{OWNED_ITEM}")
    );
}

#[test]
fn snapshots_of_older_versions_are_read() {
    let body = snapshot_body();
    let first = load_snapshot(&format!("01{body}"));
    assert_eq!(first.snapshot(), replay(records()).snapshot());

    let with_owners = load_snapshot(&format!("02{body}01000000{OWNED_ITEM}"));
    let expected = replay(records().into_iter().chain([owner_record()]));
    assert_eq!(with_owners.snapshot(), expected.snapshot());
}

#[test]
fn formats_of_placements_are_stable() {
    let widened = MetadataRecord::SetPlacement {
        id: Uuid::from_u128(1),
        placement: Placement { first: 5, width: 2 },
        cause: PlacementCause {
            reason: PlacementReason::Widened(Saturation {
                broker: 3,
                shard: 4,
                load_percent: 96,
                topic_percent: 80,
            }),
            time_ms: 7,
        },
    };
    let widened_hex = "050002000700000000000000020300000004006050";
    assert_eq!(
        format!("{:x}", widened.encode()),
        format!("011400000000000000000000000000000001{widened_hex}")
    );
    let created = MetadataRecord::SetPlacement {
        id: Uuid::from_u128(2),
        placement: Placement { first: 6, width: 1 },
        cause: PlacementCause::default(),
    };
    let created_hex = "06000100000000000000000000";

    // The snapshot ends with the owners, and then the placements by topic name.
    let added = [owner_record(), widened, created];
    let snapshot = replay(records().into_iter().chain(added)).snapshot();
    let hex = format!(
        "03{}01000000{OWNED_ITEM}{created_hex}{widened_hex}",
        snapshot_body()
    );
    assert_eq!(format!("{snapshot:x}"), hex);
    assert_eq!(load_snapshot(&hex).snapshot(), snapshot);
}

#[test]
fn registration_without_log_shards_has_a_wal_on_every_shard() {
    // Broker 1 has 12 shards, and all its other fields are zero or empty.
    let zeros = |bytes: usize| "00".repeat(bytes);
    let hex = format!("010a01000000{}0c00{}", zeros(74), zeros(14));
    let MetadataRecord::SetBroker(broker) = MetadataRecord::decode(&from_hex(&hex)).unwrap() else {
        panic!("the record is not a registration");
    };
    assert_eq!(broker.identity.log_shards, 12);
}
