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

/// One line of hexadecimal for each of [`records`], and a last one for the snapshot of the state
/// that they produce.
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

#[test]
fn record_and_snapshot_formats_are_stable() {
    let mut encoded: Vec<_> = records().iter().map(MetadataRecord::encode).collect();
    for (bytes, record) in encoded.iter().zip(records()) {
        assert_eq!(MetadataRecord::decode(bytes).unwrap(), record);
    }
    let state = MetadataState::replay(Arc::default(), None, &encoded).unwrap();
    let snapshot = state.snapshot();
    let restored = MetadataState::replay(Arc::default(), Some(&snapshot), [b""; 0]).unwrap();
    assert_eq!(restored.snapshot(), snapshot);
    encoded.push(snapshot);
    let hex: Vec<String> = encoded.iter().map(|bytes| format!("{bytes:x}")).collect();
    assert_eq!(hex, GOLDEN.lines().collect::<Vec<_>>());
}

#[test]
fn formats_of_owners_are_stable() {
    let record = MetadataRecord::SetOwner {
        item: Item::Partitions(Uuid::from_u128(1)),
        owner: "User:a".into(),
    };
    let owned_item = "010000000000000000000000000000000106000000557365723a61";
    assert_eq!(
        format!("{:x}", record.encode()),
        format!("0113{owned_item}")
    );

    // The snapshot has the next version, and ends with the list of owners.
    let log = records().into_iter().chain([record]);
    let log = log.map(|record| record.encode());
    let state = MetadataState::replay(Arc::default(), None, log).unwrap();
    let without_owners = GOLDEN.lines().last().unwrap().strip_prefix("01").unwrap();
    assert_eq!(
        format!("{:x}", state.snapshot()),
        format!("02{without_owners}01000000{owned_item}")
    );
}
