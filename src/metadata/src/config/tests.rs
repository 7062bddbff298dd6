use super::*;
use crate::MetadataError;
use std::collections::BTreeMap;

fn settings(pairs: &[(&str, &str)]) -> Result<BrokerSettings, MetadataError> {
    let pairs = pairs
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
    BrokerSettings::from_pairs(&pairs)
}

const ALL: Listing<'static> = Listing {
    names: None,
    synonyms: true,
    documentation: true,
};

fn entry(entries: &[ConfigEntry], name: &str) -> ConfigEntry {
    entries
        .iter()
        .find(|entry| entry.name == name)
        .unwrap()
        .clone()
}

#[test]
fn every_key_accepts_its_own_default() {
    for key in topic_keys::TOPIC_KEYS {
        let default = key.key.default.expect("every topic key has a default");
        assert_eq!(key.key.parse(default).unwrap(), default, "{}", key.key.name);
    }
    for key in broker_keys::broker_keys() {
        if let Some(default) = key.key.default {
            assert_eq!(key.key.parse(default).unwrap(), default, "{}", key.key.name);
        }
    }
}

#[test]
fn topic_keys_are_sorted_and_have_dynamic_broker_defaults() {
    let names: Vec<_> = topic_keys::TOPIC_KEYS
        .iter()
        .map(|key| key.key.name)
        .collect();
    assert!(names.is_sorted());
    for key in topic_keys::TOPIC_KEYS {
        if let Some(broker) = &key.broker {
            let known = broker_keys::broker_key(broker.name).unwrap();
            assert!(known.dynamic, "{}", broker.name);
        }
    }
}

/// `tests/system/differential/test_keys.py` checks that none of Kafka's keys is missing.
#[test]
fn every_broker_key_is_defined_once() {
    let coordinators = group_keys::GROUP_KEYS.len() + transaction_keys::TRANSACTION_KEYS.len();
    let tables =
        server_keys::SERVER_KEYS.len() + controller_keys::CONTROLLER_KEYS.len() + coordinators;
    let of_topics = topic_keys::TOPIC_KEYS.iter();
    let of_topics = of_topics.filter(|key| key.broker.is_some()).count();
    let tables = tables + replica_fetch::REPLICA_FETCH_KEYS.len() + balancer::BALANCER_KEYS.len();
    let rows = tables + of_topics + text_tables::text_tables().count();
    let keys = broker_keys::broker_keys;
    assert_eq!(rows, keys().count(), "a key is defined in two tables");
}

#[test]
fn default_topic_config_matches_kafka() {
    let config = TopicConfig::resolve(&BrokerSettings::default(), &BTreeMap::new());
    let expected = TopicConfig {
        shard_width: None,
        is_pinned: false,
        is_protected: false,
        min_insync_replicas: 1,
        unclean_leader_election: false,
        delete: true,
        compact: false,
        accepts_dead_letters: false,
        remote_storage_enable: false,
        remote_copy_disable: false,
        remote_delete_on_disable: false,
        local_retention_ms: 604_800_000,
        local_retention_bytes: -1,
        copy_lag_ms: 0,
        copy_lag_bytes: -1,
        compressed_record_bytes_max: None,
        dirty_ratio_min: 0.5,
        delete_retention_ms: 86_400_000,
        compaction_lag_min_ms: 0,
        compaction_lag_max_ms: i64::MAX,
        retention_ms: 604_800_000,
        retention_bytes: -1,
        segment_bytes: 1 << 30,
        segment_ms: 604_800_000,
        max_message_bytes: 1_048_588,
        log_append_time: false,
        timestamp_before_max_ms: i64::MAX,
        timestamp_after_max_ms: 3_600_000,
        compression: Compression::Producer,
        write_caching: false,
        flush_ms: 100,
        flush_bytes: 262_144,
        validate_records: true,
        schema_validation: None,
        leader_rack: None,
        partition_bytes_max: None,
        is_frozen: false,
        is_diskless: false,
        leader_throttled: ThrottledReplicas::NONE,
        follower_throttled: ThrottledReplicas::NONE,
    };
    assert_eq!(config, expected);
}

#[test]
fn rejects_other_subject_name_strategies() {
    let strategy = topic_keys::topic_key("confluent.value.subject.name.strategy").unwrap();
    let other = "io.confluent.kafka.serializers.subject.RecordNameStrategy";
    let error = strategy.key.parse(other).unwrap_err().to_string();
    assert!(error.contains("TopicNameStrategy"), "{error}");
}

#[test]
fn finer_retention_unit_takes_precedence() {
    let retention =
        |pairs| TopicConfig::resolve(&settings(pairs).unwrap(), &BTreeMap::new()).retention_ms;
    assert_eq!(retention(&[("log.retention.hours", "2")]), 7_200_000);
    assert_eq!(
        retention(&[("log.retention.hours", "2"), ("log.retention.minutes", "3")]),
        180_000
    );
    assert_eq!(
        retention(&[("log.retention.minutes", "3"), ("log.retention.ms", "4")]),
        4
    );
    assert_eq!(retention(&[("log.retention.hours", "-1")]), -1);
}

#[test]
fn unknown_key_error_suggests_closest_name() {
    let error = settings(&[("num.partition", "3")]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "Unknown broker config name: num.partition (did you mean num.partitions?)"
    );
    let error = settings(&[("confluent.license", "x")]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "Unknown broker config name: confluent.license"
    );
    let error = settings(&[("listener.name.plaintext.max.connections", "5")]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "Unknown broker config name: listener.name.plaintext.max.connections: it cannot be set per listener, so set max.connections"
    );
}

#[test]
fn keys_without_effect_are_stored_and_reported() {
    let pairs = [
        ("num.network.threads", "2"),
        ("num.io.threads", "16"),
        ("num.partitions", "3"),
        ("rsm.config.bucket", "b"),
        (
            "listener.name.outside.scram-sha-256.sasl.jaas.config",
            "secret",
        ),
        ("ssl.key.password", "secret"),
    ];
    let settings = settings(&pairs).unwrap();
    let reported: Vec<_> = settings.without_effect().collect();
    assert_eq!(reported.len(), pairs.len() - 3);
    assert!(!reported.contains(&"num.partitions"));
    assert!(!format!("{settings:?}").contains("secret"));
    let entries = broker_entries(&settings, BrokerScope::ThisBroker, ALL);
    let threads = entry(&entries, "num.io.threads");
    assert_eq!(threads.value.as_deref(), Some("16"));
    assert_eq!(threads.source, ConfigSource::StaticBroker);
    assert!(threads.documentation.unwrap().contains("no effect"));
    let password = entry(&entries, "ssl.key.password");
    assert_eq!((password.value, password.sensitive), (None, true));
    assert!(
        password
            .synonyms
            .iter()
            .all(|synonym| synonym.value.is_none())
    );
    assert!(!entries.iter().any(|entry| entry.name.contains("rsm")));
}

#[test]
fn unsupported_values_are_rejected_with_reason() {
    for (name, value) in [
        ("create.topic.policy.class.name", "com.example.Policy"),
        ("config.providers", "file"),
        ("config.providers.file.class", "com.example.Provider"),
        ("cordoned.log.dirs", "*"),
        ("log.cleaner.enable", "false"),
        ("max.connections.per.ip.overrides", "10.0.0.7:3"),
    ] {
        let said = settings(&[(name, value)]).unwrap_err().to_string();
        assert!(said.contains("this broker supports only"), "{said}");
        assert!(said.ends_with('.'), "{said}");
    }
    settings(&[("authorizer.class.name", ""), ("config.providers", "")]).unwrap();
}

#[test]
fn flush_messages_disables_write_caching() {
    let resolve = |overrides: &[(&str, &str)]| {
        let pairs = overrides.iter();
        let pairs = pairs.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        TopicConfig::resolve(&BrokerSettings::default(), &pairs.collect()).write_caching
    };
    assert!(resolve(&[("write.caching", "true")]));
    assert!(!resolve(&[
        ("write.caching", "true"),
        ("flush.messages", "1")
    ]));
}

#[test]
fn validates_types_and_ranges_like_kafka() {
    let reject = |name: &str, value: &str| {
        let key = topic_keys::topic_key(name).unwrap();
        key.key.parse_stored(value).unwrap_err().to_string()
    };
    assert_eq!(
        reject("preallocate", "maybe"),
        "Invalid value maybe for configuration preallocate: Expected value to be either true or false"
    );
    assert_eq!(
        reject("cleanup.policy", "foo"),
        "Invalid value foo for configuration cleanup.policy: String must be one of: compact, delete"
    );
    assert_eq!(
        reject("min.cleanable.dirty.ratio", "2"),
        "Invalid value 2.0 for configuration min.cleanable.dirty.ratio: Value must be no more than 1"
    );
    assert_eq!(
        reject("segment.bytes", "5"),
        "Invalid value 5 for configuration segment.bytes: Value must be at least 1048576"
    );
    assert_eq!(
        reject("compression.lz4.level", "44"),
        "Invalid value 44 for configuration compression.lz4.level: Value must be no more than 17"
    );
    assert_eq!(
        reject("leader.replication.throttled.replicas", "0:1,*"),
        "Invalid value [0:1, *] for configuration leader.replication.throttled.replicas: leader.replication.throttled.replicas must be the literal '*' or a list of replicas in the following format: [partitionId]:[brokerId],[partitionId]:[brokerId],..."
    );
    assert_eq!(
        reject(
            "leader.replication.throttled.replicas",
            &"0:1,".repeat(9_000)
        ),
        "The configuration value cannot be added because it exceeds the maximum value size of 32767 bytes."
    );
    assert_eq!(
        reject("max.message.bytes", "99999999999"),
        "Invalid value 99999999999 for configuration max.message.bytes: Not a number of type INT"
    );
    assert_eq!(
        reject("message.timestamp.type", "createtime"),
        "Invalid value createtime for configuration message.timestamp.type: String must be one of: CreateTime, LogAppendTime"
    );
}

#[test]
fn entries_report_source_and_synonyms() {
    let settings = settings(&[("message.max.bytes", "2000")]).unwrap();
    let entries = topic_entries(
        "t",
        &settings,
        &[("retention.ms".to_owned(), "5".to_owned())].into(),
        ALL,
    );
    let size = entry(&entries, "max.message.bytes");
    assert_eq!(
        (size.value.as_deref(), size.source),
        (Some("2000"), ConfigSource::StaticBroker)
    );
    let synonyms: Vec<_> = size
        .synonyms
        .iter()
        .map(|synonym| {
            (
                synonym.name.as_str(),
                synonym.value.as_deref(),
                synonym.source,
            )
        })
        .collect();
    let expected = [
        (
            "message.max.bytes",
            Some("2000"),
            ConfigSource::StaticBroker,
        ),
        ("message.max.bytes", Some("1048588"), ConfigSource::Default),
    ];
    assert_eq!(synonyms, expected);
    let retention = entry(&entries, "retention.ms");
    assert_eq!(
        (retention.value.as_deref(), retention.source),
        (Some("5"), ConfigSource::DynamicTopic)
    );
    // As in Kafka, the broker default in hours is not listed as a synonym of `segment.ms`.
    let segment = entry(&entries, "segment.ms");
    assert_eq!(
        (segment.value.as_deref(), segment.source),
        (Some("604800000"), ConfigSource::Default)
    );
    assert!(segment.synonyms.is_empty());
    assert!(
        segment
            .documentation
            .unwrap()
            .contains("starts a new segment")
    );
}

#[test]
fn lists_only_requested_keys() {
    let names = ["retention.ms".to_owned(), "nope".to_owned()];
    let listing = Listing {
        names: Some(&names.into()),
        synonyms: false,
        documentation: false,
    };
    let entries = topic_entries("t", &BrokerSettings::default(), &BTreeMap::new(), listing);
    assert_eq!(entries.len(), 1);
    assert_eq!(
        (entries[0].synonyms.len(), entries[0].documentation.as_ref()),
        (0, None)
    );
}

#[test]
fn dynamic_broker_keys_are_not_read_only() {
    let settings = BrokerSettings::default();
    let values = [("log.retention.ms".to_owned(), "3000".to_owned())].into();
    let settings = settings.with_dynamic(BrokerScope::AllBrokers, values);
    let this = broker_entries(&settings, BrokerScope::ThisBroker, ALL);
    assert!(entry(&this, "num.partitions").read_only);
    let retention = entry(&this, "log.retention.ms");
    assert!(!retention.read_only);
    assert_eq!(retention.source, ConfigSource::DynamicDefaultBroker);
    let all = broker_entries(&settings, BrokerScope::AllBrokers, ALL);
    assert_eq!(all.len(), 1);
    assert_eq!(all[0].value.as_deref(), Some("3000"));
}
