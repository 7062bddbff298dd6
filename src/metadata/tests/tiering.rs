//! The controller's validation of tiered topics, and its record of deletions from remote storage.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;

use tailwater_metadata::cluster_request::UpdateFeaturesRequest;
use tailwater_metadata::config::{
    Alteration, BrokerSettings, ConfigChange, ConfigOperation, ConfigResource, ResourceKind,
};
use tailwater_metadata::request::{
    AlterConfigsRequest, CreateTopicsRequest, DeleteTopicsRequest, FinishRemoteDeletionsRequest,
    ShortenGracePeriodsRequest,
};
use tailwater_metadata::{
    Controller, ControllerCall, CreateTopic, METADATA_FORMAT_FEATURE, MetadataError,
    MetadataRecord, MetadataState, Nodes, OFFSETS_TOPIC, REMOTE_DELETIONS_MAX, Requester, TopicKey,
};
use uuid::Uuid;

const BUCKET: &str = "remote.log.storage.system.enable=true";
const TIERED: &str = "remote.storage.enable=true";
const ID: Uuid = Uuid::max();

type Outcome = Result<(), MetadataError>;

fn pairs(text: &str) -> impl Iterator<Item = (String, String)> {
    let pairs = text
        .split_whitespace()
        .map(|pair| pair.split_once('=').unwrap());
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))
}

fn settings(text: &str) -> Arc<BrokerSettings> {
    Arc::new(BrokerSettings::from_pairs(&pairs(text).collect()).unwrap())
}

struct Fixture(Controller);

impl Fixture {
    fn new(state: MetadataState) -> Self {
        Self(Controller::new(state, 1, Nodes::one(1)))
    }

    /// Creates a controller with the topic `t`.
    fn with_topic(statics: &str, configs: &str) -> Result<Self, MetadataError> {
        let mut fixture = Self::new(MetadataState::new(settings(statics)));
        fixture.create("t", configs).map(|()| fixture)
    }

    fn call<C: ControllerCall>(&mut self, request: C) -> C::Response {
        C::extract_response(self.0.handle(request.into()).response).unwrap()
    }

    fn create(&mut self, name: &str, configs: &str) -> Outcome {
        let topic = CreateTopic {
            name: name.to_owned(),
            num_partitions: 1,
            replication_factor: 1,
            assignments: Vec::new(),
            configs: pairs(configs)
                .map(|(name, value)| (name, Some(value)))
                .collect(),
        };
        self.call(CreateTopicsRequest {
            topics: vec![(topic, ID)],
            validate_only: false,
            requester: Requester::Administrator,
        })
        .remove(0)
        .1
        .map(drop)
    }

    fn alter(&mut self, kind: ResourceKind, name: &str, alteration: Alteration) -> Outcome {
        let resource = ConfigResource {
            kind,
            name: name.to_owned(),
        };
        let changes = vec![ConfigChange {
            resource,
            alteration,
        }];
        self.call(AlterConfigsRequest {
            changes,
            validate_only: false,
            requester: Requester::Administrator,
        })
        .remove(0)
        .1
    }

    fn set(&mut self, configs: &str) -> Outcome {
        self.alter(ResourceKind::Topic, "t", operations(configs))
    }

    fn set_default(&mut self, configs: &str) -> Outcome {
        self.alter(ResourceKind::Broker, "", operations(configs))
    }

    fn delete(&mut self) -> Outcome {
        self.call(DeleteTopicsRequest {
            topics: vec![TopicKey::Id(ID)],
            requester: Requester::Administrator,
        })
        .remove(0)
        .result
    }

    fn restarted(&self, statics: &str) -> MetadataState {
        MetadataState::replay(
            settings(statics),
            Some(&self.0.state().snapshot()),
            [b""; 0],
        )
        .unwrap()
    }

    fn converted(&self) -> Self {
        Self::new(
            self.0
                .state()
                .clone()
                .into_cluster(Uuid::from_u128(1), 1, 1)
                .unwrap(),
        )
    }

    /// Returns the remote deletions in a snapshot.
    fn pending(&self) -> Vec<Uuid> {
        self.restarted("").image().remote_deletions().collect()
    }

    /// Returns what remains of the topic's grace period after a restart.
    fn remaining_ms(&self) -> Option<u64> {
        let state = self.restarted("");
        state.image().check_invariants();
        Some(state.image().restorable_topic(ID)?.remaining_ms)
    }

    fn shorten(&mut self, remaining_ms: u64) {
        self.call(ShortenGracePeriodsRequest {
            remaining_ms: vec![(ID, remaining_ms)],
        });
    }

    fn set_level(&mut self, level: i16) -> Outcome {
        self.call(UpdateFeaturesRequest {
            updates: [(METADATA_FORMAT_FEATURE.to_owned(), (level, true))].into(),
            validate_only: false,
        })
    }
}

fn operations(configs: &str) -> Alteration {
    Alteration::Operations(
        pairs(configs)
            .map(|(name, value)| ConfigOperation::set(name, value))
            .collect(),
    )
}

#[track_caller]
fn assert_rejected<T>(result: Result<T, MetadataError>, part: &str) {
    let message = result.map(drop).unwrap_err().to_string();
    assert!(message.contains(part), "{message}");
}

#[test]
fn invalid_combinations_are_rejected_only_for_tiered_topics() {
    for (configs, message) in [
        (
            "cleanup.policy=compact",
            "only supports topics with cleanup.policy=delete",
        ),
        (
            "cleanup.policy=delete,compact",
            "only supports topics with cleanup.policy=delete",
        ),
        (
            "local.retention.ms=-1",
            "Invalid value -1 for configuration local.retention.ms: Value must not be -1 as retention.ms value is set as 604800000.",
        ),
        (
            "retention.bytes=5 local.retention.bytes=6",
            "Invalid value 6 for configuration local.retention.bytes: Value must not be more than retention.bytes property value: 5",
        ),
        (
            "remote.log.copy.disable=true local.retention.ms=5",
            "`local.retention.ms` and `retention.ms` must",
        ),
        (
            "remote.log.copy.disable=true local.retention.bytes=5",
            "`local.retention.bytes` and `retention.bytes` must",
        ),
    ] {
        assert_rejected(
            Fixture::with_topic(BUCKET, &format!("{TIERED} {configs}")),
            message,
        );
        assert_rejected(
            Fixture::with_topic(BUCKET, TIERED).unwrap().set(configs),
            message,
        );
        assert_rejected(
            Fixture::with_topic(BUCKET, configs).unwrap().set(TIERED),
            message,
        );
    }
    for configs in [
        "cleanup.policy=",
        "retention.ms=-1 local.retention.ms=-1",
        "retention.ms=5 local.retention.ms=5 remote.log.copy.disable=true",
    ] {
        Fixture::with_topic(BUCKET, TIERED)
            .unwrap()
            .set(configs)
            .unwrap();
    }
}

#[test]
fn tiering_needs_a_bucket_and_an_ordinary_topic() {
    assert_rejected(
        Fixture::with_topic("", TIERED),
        "functionality is disabled in the broker",
    );
    let mut fixture = Fixture::with_topic(BUCKET, TIERED).unwrap();
    assert_rejected(fixture.create(OFFSETS_TOPIC, TIERED), "internal topic");
    assert_rejected(
        fixture.restarted("").image().check_remote_storage(),
        "--remote-storage",
    );
}

#[test]
fn disabling_requires_deleting_the_remote_data() {
    let mut fixture = Fixture::with_topic(BUCKET, TIERED).unwrap();
    let message = "It is invalid to disable remote storage without deleting remote data.";
    assert_rejected(fixture.set("remote.storage.enable=false"), message);
    assert_rejected(
        fixture.alter(ResourceKind::Topic, "t", Alteration::Replace(Vec::new())),
        message,
    );
    fixture
        .set("remote.storage.enable=false remote.log.delete.on.disable=true")
        .unwrap();
}

#[test]
fn broker_defaults_never_compact_a_tiered_topic() {
    let compact = "log.cleanup.policy=compact";
    let statics = format!("{BUCKET} {compact}");
    assert_rejected(
        Fixture::with_topic(&statics, TIERED),
        "cleanup.policy=delete",
    );
    let mut fixture = Fixture::with_topic(BUCKET, TIERED).unwrap();
    assert!(
        !fixture
            .restarted(&statics)
            .image()
            .topic("t")
            .unwrap()
            .config
            .compact
    );
    assert_rejected(fixture.set_default(compact), "tiered topic t");
    fixture.set("cleanup.policy=delete").unwrap();
    fixture.set_default(compact).unwrap();
}

#[test]
fn copy_lag_is_limited_by_local_retention() {
    let configs = format!("{TIERED} local.retention.ms=7 local.retention.bytes=9");
    let with_lag = |lag| Fixture::with_topic(BUCKET, &format!("{configs} {lag}"));
    for lag in ["remote.copy.lag.ms=8", "remote.copy.lag.bytes=10"] {
        assert_rejected(with_lag(lag).map(drop), lag);
    }

    let mut fixture = with_lag("remote.copy.lag.ms=-1").unwrap();
    let config = &fixture.0.state().image().topic("t").unwrap().config;
    assert_eq!((config.copy_lag_ms, config.copy_lag_bytes), (7, 9));
    let beyond_retention = "log.remote.copy.lag.ms=604800001";
    assert_rejected(fixture.set_default(beyond_retention), beyond_retention);
}

#[test]
fn local_retention_follows_the_broker_default_or_total_retention() {
    let mut fixture = Fixture::with_topic(BUCKET, &format!("{TIERED} retention.bytes=9")).unwrap();
    assert_rejected(
        fixture.set_default("log.local.retention.ms=-1"),
        "not be -1 as log.retention.ms",
    );
    fixture.set_default("log.local.retention.ms=7").unwrap();
    let config = &fixture.0.state().image().topic("t").unwrap().config;
    assert_eq!(
        (config.local_retention_ms, config.local_retention_bytes),
        (7, 9)
    );
}

#[test]
fn remote_deletion_is_stored_until_it_is_finished() {
    let mut fixture = Fixture::with_topic(BUCKET, "").unwrap();
    fixture.delete().unwrap();
    assert_eq!(fixture.pending(), [ID]);
    assert_eq!(fixture.converted().pending(), [ID]);
    fixture.call(FinishRemoteDeletionsRequest {
        topic_ids: vec![ID, Uuid::nil()],
    });
    assert_eq!(
        fixture.0.state().snapshot(),
        MetadataState::new(Arc::default()).snapshot()
    );
}

#[test]
fn broker_without_a_bucket_records_no_remote_deletion() {
    let mut fixture = Fixture::with_topic("", "cleanup.policy=compact").unwrap();
    fixture.delete().unwrap();
    assert!(fixture.pending().is_empty());
}

#[test]
fn remote_deletions_are_bounded() {
    let mut state = MetadataState::new(settings(BUCKET));
    for id in (0..).map(Uuid::from_u128).take(REMOTE_DELETIONS_MAX) {
        state
            .apply(&MetadataRecord::SetRemoteDeletion {
                id,
                is_pending: true,
            })
            .unwrap();
    }
    let mut fixture = Fixture::new(state);
    fixture.create("t", "").unwrap();
    fixture.delete().unwrap();
    fixture.create("t", TIERED).unwrap();
    assert_rejected(fixture.delete(), "wait to be removed");
    fixture.call(FinishRemoteDeletionsRequest {
        topic_ids: vec![Uuid::nil()],
    });
    fixture.delete().unwrap();
}

#[test]
fn grace_period_only_shortens_and_ends_in_a_remote_deletion() {
    for configs in [TIERED, "storage.mode=diskless", "cleanup.policy=compact"] {
        let mut fixture = Fixture::with_topic(BUCKET, configs).unwrap();
        fixture.shorten(0);
        fixture.delete().unwrap();
        fixture.call(FinishRemoteDeletionsRequest {
            topic_ids: vec![ID],
        });
        assert_eq!(fixture.remaining_ms(), Some(86_400_000));

        fixture.shorten(5);
        fixture.shorten(6);
        assert_eq!(fixture.converted().remaining_ms(), Some(5));
        assert!(fixture.pending().is_empty());

        fixture.shorten(0);
        assert_eq!(fixture.remaining_ms(), None);
        assert_eq!(fixture.pending(), [ID]);
    }
}

#[test]
fn grace_period_of_an_interrupted_deletion_never_ends() {
    let mut fixture = Fixture::with_topic(BUCKET, TIERED).unwrap();
    let mut state = fixture.0.state().clone();
    let request = DeleteTopicsRequest {
        topics: vec![TopicKey::Id(ID)],
        requester: Requester::Administrator,
    };
    let records = fixture.0.handle(request.into()).records;
    state.apply(&records[0]).unwrap();

    let mut fixture = Fixture::new(state);
    fixture.shorten(0);
    assert_eq!(fixture.remaining_ms(), None);
    assert!(fixture.pending().is_empty());
    fixture.delete().unwrap();
    assert_eq!(fixture.remaining_ms(), Some(86_400_000));
}

#[test]
fn grace_period_needs_the_second_feature_level() {
    let with_topic = || Fixture::with_topic(BUCKET, TIERED).unwrap();
    let mut fixture = with_topic().converted();
    fixture.set_level(1).unwrap();
    fixture.delete().unwrap();
    assert_eq!(fixture.pending(), [ID]);

    let mut fixture = with_topic().converted();
    fixture.delete().unwrap();
    assert_rejected(fixture.set_level(1), "Purge");
    fixture.shorten(0);
    fixture.set_level(1).unwrap();
}

#[test]
fn protected_topic_is_not_deleted() {
    let mut fixture = Fixture::with_topic("", "deletion.protection=true").unwrap();
    assert_rejected(fixture.delete(), "deletion.protection=false");
}
