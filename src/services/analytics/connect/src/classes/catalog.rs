//! The table of the built-in connector classes and their properties. Such a connector runs as a
//! background job, without a Kafka Connect cluster.
//!
//! Each row has a property's name, the dotted path of the job setting that it sets, its format and
//! its help text. An empty path means that the value is only checked, or that one of the
//! `complete_*` functions below uses it. A property has Kafka Connect's name where it means the
//! same. The properties of captures are in `debezium`.

use serde_json::{Value, json};
use tailwater_analytics_api::ConnectorConfig;

use super::Format::{Boolean, Code, List, Number, OneOf, Secret, Text};
use super::debezium::{CAPTURE, MYSQL_SOURCE, POSTGRES_SOURCE, complete_mysql, complete_postgres};
use super::{Class, Errors, Format, Property};

const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

pub(super) const fn optional(
    name: &'static str,
    setting: &'static str,
    format: Format,
    doc: &'static str,
) -> Property {
    Property {
        name,
        setting,
        format,
        is_required: false,
        default: None,
        doc,
    }
}

pub(super) const fn required(
    name: &'static str,
    setting: &'static str,
    format: Format,
    doc: &'static str,
) -> Property {
    Property {
        is_required: true,
        ..optional(name, setting, format, doc)
    }
}

impl Property {
    /// Sets the default that the property's definition shows.
    pub(super) const fn or(self, default: &'static str) -> Self {
        Self {
            default: Some(default),
            ..self
        }
    }
}

#[rustfmt::skip]
pub(super) const CLASSES: &[Class] = &[
    Class { name: "tailwater.PostgresSource", groups: &[CAPTURE, POSTGRES_SOURCE], complete: complete_postgres },
    Class { name: "tailwater.MySqlSource", groups: &[CAPTURE, MYSQL_SOURCE], complete: complete_mysql },
    Class { name: "tailwater.MariaDbSource", groups: &[CAPTURE, MYSQL_SOURCE], complete: complete_mysql },
    Class { name: "tailwater.FileSource", groups: &[FILE, SOURCE, PIPELINE], complete: complete_pipeline },
    Class { name: "tailwater.HttpSource", groups: &[HTTP, SOURCE, PIPELINE], complete: complete_http },
    Class { name: "tailwater.MqttSource", groups: &[MQTT_SOURCE, SOURCE, PIPELINE], complete: complete_pipeline },
    Class { name: "tailwater.GeneratorSource", groups: &[GENERATOR, SOURCE, PIPELINE], complete: complete_pipeline },
    Class { name: "tailwater.IcebergSink", groups: &[ICEBERG, SINK, LAKE], complete: complete_lake },
    Class { name: "tailwater.DeltaSink", groups: &[DELTA, SINK, LAKE], complete: complete_lake },
    Class { name: "tailwater.ParquetSink", groups: &[PARQUET, SINK, LAKE], complete: complete_lake },
    Class { name: "tailwater.PostgresSink", groups: &[POSTGRES_SINK, SINK, PIPELINE], complete: complete_pipeline },
    Class { name: "tailwater.WebhookSink", groups: &[WEBHOOK, SINK, PIPELINE], complete: complete_http },
    Class { name: "tailwater.MqttSink", groups: &[MQTT_SINK, SINK, PIPELINE], complete: complete_pipeline },
    Class { name: "tailwater.KafkaSink", groups: &[KAFKA, SINK, PIPELINE], complete: complete_pipeline },
];

#[rustfmt::skip]
pub(super) const COMMON: &[Property] = &[
    required("name", "name", Text, "The name of the connector."),
    required("connector.class", "", Text, "The name of this class."),
    optional("tasks.max", "", Number, "An upper limit. There is always one task.").or("1"),
    optional("errors.tolerance", "", OneOf(&["none", "all"]), "Whether to skip invalid records. By default the task fails.").or("none"),
    optional("start.over", "start_over", Boolean, "Whether to start as a new connector on topics that a link has copied.").or("false"),
    optional("kafka.credentials", "credentials_secret", Secret, "Client properties to log in with, instead of a token of the creator."),
];

#[rustfmt::skip]
const SINK: &[Property] = &[
    required("topics", "topic", List, "The topics to read. For lake tables, * matches any characters."),
    optional("consumer.override.auto.offset.reset", "start", OneOf(&["earliest", "latest"]), "Where a new connector starts.").or("earliest"),
    optional(DEAD_LETTER_TOPIC, "dead_letter_topic", Text, "The topic for the records that errors.tolerance=all skips."),
];

#[rustfmt::skip]
const LAKE: &[Property] = &[
    optional("mode", "sink.mode", OneOf(&["append", "merge", "overwrite"]), "How records change the table.").or("append"),
    optional("commit.interval.ms", "sink.commit_interval_ms", Number, "The time between commits.").or("60000"),
    optional("partition.by", "sink.partition_by", Text, "Up to three of hour, day, month, day(FIELD) or a column."),
    optional("schema.mode", "sink.schema_mode", OneOf(&["add-columns", "strict"]), "What a new field does. By default it adds a column.").or("add-columns"),
    optional("types", "sink.types", Code, "The types of new columns, each as FIELD=TYPE, separated by semicolons."),
    optional("exclude", "sink.exclude", List, "The fields to leave out."),
    optional("decode.keys", "sink.decode_keys", Boolean, "Whether _key is text instead of bytes.").or("false"),
    optional("order.by.timestamp", "sink.order_by_timestamp", Boolean, "Whether a merge lets keys move between partitions.").or("false"),
    optional("copy.on.write", "sink.copy_on_write", Boolean, "Whether a merge rewrites files instead of marking rows as deleted.").or("false"),
    optional("compact", "sink.compact", Boolean, "Whether to combine small files."),
    optional("compression", "sink.compression", OneOf(&["zstd", "snappy", "gzip", "lz4", "none"]), "The codec.").or("zstd"),
    optional("storage.credentials", "sink.storage_secret", Secret, "The bucket's settings, instead of the service's environment."),
];

#[rustfmt::skip]
const ICEBERG: &[Property] = &[
    required("iceberg.catalog.uri", "sink.iceberg", Text, "The URL of the REST catalog."),
    required("iceberg.table", "sink.table", Text, "The table, as NAMESPACE.NAME."),
    optional("iceberg.catalog.warehouse", "sink.warehouse", Text, "The warehouse to request."),
    optional("iceberg.catalog.credentials", "sink.catalog_secret", Secret, "The catalog's credentials, as for a sink."),
];

const DELTA: &[Property] = &[required(
    "location",
    "sink.delta",
    Text,
    "The table's absolute path or URL.",
)];

const PARQUET: &[Property] = &[required(
    "location",
    "sink.parquet",
    Text,
    "The directory's absolute path or URL.",
)];

const PIPELINE: &[Property] = &[optional(
    "jq",
    "",
    Code,
    "A jq expression that each record passes through.",
)];

const SOURCE: &[Property] = &[required(
    "topic",
    "pipeline.output.topic",
    Text,
    "The topic to write.",
)];

const FILE: &[Property] = &[required(
    "file",
    "pipeline.source.file.path",
    Text,
    "An absolute path. In its last part, * matches any characters.",
)];

#[rustfmt::skip]
const HTTP: &[Property] = &[
    optional("http.url", "pipeline.source.http.url", Text, "The URL to poll, in whose query {cursor} stands for the last cursor."),
    optional("http.url.secret", "pipeline.source.http.url_secret", Secret, "Instead, a URL that contains a credential."),
    optional("poll.interval.ms", "pipeline.source.http.interval_ms", Number, "The time between requests.").or("60000"),
    optional("http.cursor", "pipeline.source.http.cursor", Text, "The JSON pointer to the next cursor in a response."),
    optional("http.headers", "pipeline.source.http.headers_secret", Secret, "Request headers, one on each line."),
    optional("http.ca", "pipeline.source.http.ca_secret", Secret, "The CAs in PEM, instead of the system's."),
    optional("http.timeout.ms", "pipeline.source.http.timeout_ms", Number, "The time limit of a request. The maximum is 60000.").or("30000"),
];

#[rustfmt::skip]
const MQTT_SOURCE: &[Property] = &[
    required("mqtt.server.uri", "pipeline.source.mqtt.url", Text, "mqtt://[USER@]HOST[:PORT], or the same with mqtts for TLS."),
    required("mqtt.topics", "pipeline.source.mqtt.filters", List, "The topic filters."),
    optional("mqtt.session.expiry.seconds", "pipeline.source.mqtt.session_expiry_s", Number, "How long the server keeps the session.").or("604800"),
    optional("mqtt.client.id", "pipeline.source.mqtt.client_id", Text, "The client identifier. The default contains the job's ID."),
    optional("mqtt.password", "pipeline.source.mqtt.password_secret", Secret, "The user's password."),
    optional("mqtt.ca", "pipeline.source.mqtt.ca_secret", Secret, "The CAs in PEM, instead of the system's."),
    optional("mqtt.certificate", "pipeline.source.mqtt.certificate_secret", Secret, "The client's certificate chain and private key in PEM."),
];

#[rustfmt::skip]
const GENERATOR: &[Property] = &[
    required("value.template", "pipeline.source.generator.value", Code, "The values, as for `tailwater produce`."),
    optional("key.template", "pipeline.source.generator.key", Code, "The keys."),
    optional("rate", "pipeline.source.generator.rate", Number, "Records per second.").or("1"),
    optional("count", "pipeline.source.generator.count", Number, "The records in all. By default there is no end."),
];

#[rustfmt::skip]
const POSTGRES_SINK: &[Property] = &[
    required("connection.url", "pipeline.output.postgres.url", Text, "postgres://USER@HOST[:PORT]/DATABASE[?sslmode=MODE]."),
    optional("connection.password", "pipeline.output.postgres.password_secret", Secret, "The user's password."),
    optional("connection.ca", "pipeline.output.postgres.ca_secret", Secret, "The CAs in PEM, instead of the system's."),
    required("table", "pipeline.output.postgres.table", Text, "An existing table, as SCHEMA.TABLE."),
    optional("mode", "pipeline.output.postgres.mode", OneOf(&["insert", "upsert"]), "How records change the table.").or("insert"),
    optional("allow.stale.rows", "pipeline.allow_stale_rows", Boolean, "Whether jq may drop changes and replace keys in the mode upsert.").or("false"),
];

#[rustfmt::skip]
const WEBHOOK: &[Property] = &[
    optional("http.url", "pipeline.output.webhook.url", Text, "The URL that gets each value with POST."),
    optional("http.url.secret", "pipeline.output.webhook.url_secret", Secret, "Instead, a URL that contains a credential."),
    optional("http.headers", "pipeline.output.webhook.headers_secret", Secret, "Request headers, one on each line."),
    optional("http.ca", "pipeline.output.webhook.ca_secret", Secret, "The CAs in PEM, instead of the system's."),
    optional("http.timeout.ms", "pipeline.output.webhook.timeout_ms", Number, "The time limit of a request. The maximum is 60000.").or("30000"),
];

#[rustfmt::skip]
const MQTT_SINK: &[Property] = &[
    required("mqtt.server.uri", "pipeline.output.mqtt.url", Text, "mqtt://[USER@]HOST[:PORT], or the same with mqtts for TLS."),
    optional("mqtt.topic", "pipeline.output.mqtt.topic", Text, "The topic name, in which {key} stands for the record's key.").or("{key}"),
    optional("mqtt.retained.enabled", "pipeline.output.mqtt.retain", Boolean, "Whether the server retains the last message of each topic.").or("false"),
    optional("mqtt.client.id", "pipeline.output.mqtt.client_id", Text, "The client identifier. The default contains the job's ID."),
    optional("mqtt.password", "pipeline.output.mqtt.password_secret", Secret, "The user's password."),
    optional("mqtt.ca", "pipeline.output.mqtt.ca_secret", Secret, "The CAs in PEM, instead of the system's."),
    optional("mqtt.certificate", "pipeline.output.mqtt.certificate_secret", Secret, "The client's certificate chain and private key in PEM."),
];

#[rustfmt::skip]
const KAFKA: &[Property] = &[
    required("target.cluster.bootstrap.servers", "pipeline.output.kafka.bootstrap", Text, "The brokers of the other cluster."),
    required("target.topic", "pipeline.output.kafka.topic", Text, "An existing topic there."),
    optional("target.cluster.config", "pipeline.output.kafka.config_secret", Secret, "Client properties for TLS and SASL."),
    optional("target.registry.url", "pipeline.output.kafka.registry", Text, "The other cluster's schema registry, to which schemas are copied."),
    optional("target.registry.login", "pipeline.output.kafka.registry_secret", Secret, "Its USER:PASSWORD."),
    optional("target.registry.ca", "pipeline.output.kafka.registry_ca_secret", Secret, "The CAs of its certificate in PEM."),
    optional("keep.schema.ids", "pipeline.output.kafka.keep_schema_ids", Boolean, "Whether schema IDs mean the same in both clusters.").or("false"),
];

pub(super) fn get<'a>(config: &'a ConnectorConfig, key: &str) -> Option<&'a str> {
    config.get(key).map(|value| value.trim())
}

/// Sets the job's `on_error` from `errors.tolerance` and the dead-letter topic.
pub(super) fn complete_error_policy(
    config: &ConnectorConfig,
    spec: &mut Value,
    errors: &mut Errors<'_>,
) {
    match (
        get(config, "errors.tolerance"),
        get(config, DEAD_LETTER_TOPIC),
    ) {
        (Some("all"), Some(_)) => spec["on_error"] = "dead-letter".into(),
        (Some("all"), None) => spec["on_error"] = "skip".into(),
        (_, Some(_)) => {
            _ = errors.insert(
                DEAD_LETTER_TOPIC,
                "it needs errors.tolerance=all".to_owned(),
            )
        }
        (_, None) => {}
    }
}

fn joined_topics(config: &ConnectorConfig) -> Value {
    Vec::from_iter(config["topics"].split(',').map(str::trim))
        .join(",")
        .into()
}

fn complete_lake(config: &ConnectorConfig, spec: &mut Value, _: &mut Errors<'_>) {
    spec["topic"] = joined_topics(config);
    if let Some(types) = config.get("types") {
        // A type such as decimal(10,2) has a comma.
        spec["sink"]["types"] = types.split(';').map(str::trim).collect();
    }
}

fn complete_pipeline(config: &ConnectorConfig, spec: &mut Value, _: &mut Errors<'_>) {
    // A sink's pipeline needs the topics as a list, and the job needs them as one string.
    if config.contains_key("topics") {
        spec["pipeline"]["source"]["topics"] =
            std::mem::replace(&mut spec["topic"], joined_topics(config));
    }
    if let Some(jq) = config.get("jq") {
        spec["pipeline"]["steps"] = json!([{"jq": jq}]);
    }
}

fn complete_http(config: &ConnectorConfig, spec: &mut Value, errors: &mut Errors<'_>) {
    if config.contains_key("http.url") == config.contains_key("http.url.secret") {
        errors.insert("http.url", "set either this or http.url.secret".to_owned());
    }
    complete_pipeline(config, spec, errors);
}
