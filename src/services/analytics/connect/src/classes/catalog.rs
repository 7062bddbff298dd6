//! The table of the built-in connector classes and their properties. Such a connector runs as a
//! background job, without a Kafka Connect cluster.
//!
//! Each row has a property's name, the dotted path of the job setting that it sets, its format and
//! its help text. An empty path means that the value is only checked, or that one of the
//! `complete_*` functions below uses it. A property has Kafka Connect's or Debezium's name where it
//! means the same.

use std::net::Ipv6Addr;

use serde_json::{Value, json};
use tailwater_analytics_api::ConnectorConfig;
use tailwater_schema::rest::escape;

use super::Format::{Boolean, Code, List, Names, Number, NumberOrZero, OneOf, Secret, Text};
use super::{Class, Errors, Format, Property};

const JSON: &str = "org.apache.kafka.connect.json.JsonConverter";
const AVRO: &str = "io.confluent.connect.avro.AvroConverter";
const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

const fn optional(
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

const fn required(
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
    const fn or(self, default: &'static str) -> Self {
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
const CAPTURE: &[Property] = &[
    required("database.hostname", "", Text, "The server's name or address."),
    optional("database.port", "", Number, "The server's port, if it is not the usual one."),
    required("database.user", "", Text, "The user."),
    optional("database.password", "cdc.password_secret", Secret, "The user's password."),
    optional("database.sslrootcert", "cdc.ca_secret", Secret, "The CAs in PEM, instead of the system's."),
    required("table.include.list", "cdc.tables", Names, "The tables, each with its schema or database."),
    optional("topic.prefix", "name", Text, "The start of the topics' names, and the job's name. The default is the connector's."),
    optional("decimal.handling.mode", "cdc.decimals", OneOf(&["precise", "string", "double"]), "The form of decimals.").or("precise"),
    optional("column.text.list", "cdc.text_columns", Names, "The columns to capture as text, each as SCHEMA.TABLE.COLUMN."),
    optional("key.converter", "", OneOf(&[JSON, AVRO]), "The same as value.converter."),
    optional("value.converter", "", OneOf(&[JSON, AVRO]), "The encoding. Avro uses the service's registry.").or(JSON),
    optional("key.converter.schemas.enable", "", Boolean, "The same as value.converter.schemas.enable."),
    optional("value.converter.schemas.enable", "", Boolean, "Whether JSON includes the schema.").or("true"),
    optional("snapshot.mode", "", OneOf(&["initial"]), "Each table starts with a snapshot.").or("initial"),
    optional("auto.snapshot", "cdc.auto_snapshot", Boolean, "Whether to read a table again when DDL or an unlogged write changes its rows. By default, only to fill an added column."),
    optional("skipped.operations", "", OneOf(&["none"]), "TRUNCATE is captured too.").or("none"),
    optional("tombstones.on.delete", "", OneOf(&["true"]), "A tombstone follows each delete.").or("true"),
    optional("include.schema.changes", "", OneOf(&["false"]), "There is no topic with DDL.").or("false"),
    optional("exactly.once.support", "", OneOf(&["requested", "required"]), "Changes are always captured exactly once.").or("requested"),
];

#[rustfmt::skip]
const POSTGRES_SOURCE: &[Property] = &[
    required("database.dbname", "", Text, "The database."),
    optional("database.sslmode", "", OneOf(&["disable", "require", "verify-ca", "verify-full"]), "TLS, which by default is verified unless the server is local."),
    optional("plugin.name", "", OneOf(&["pgoutput"]), "The logical decoding plugin.").or("pgoutput"),
    optional("slot.keep.on.delete", "cdc.keep_slot", Boolean, "Whether the replication slot outlives the connector. By default it is dropped.").or("false"),
];

#[rustfmt::skip]
const MYSQL_SOURCE: &[Property] = &[
    optional("database.ssl.mode", "", OneOf(&["disabled", "required", "verify_ca", "verify_identity", "disable", "trust", "verify-ca", "verify-full"]), "TLS, which by default is verified unless the server is local."),
    optional("global.lock", "cdc.global_lock", Boolean, "Whether a snapshot may take the global read lock, which can stall other queries.").or("false"),
    optional("verify.interval.ms", "cdc.verify_interval_ms", NumberOrZero, "The time between full reads of each table, which find writes with sql_log_bin=0. 0 turns them off.").or("86400000"),
    optional("ignore.cascades", "cdc.ignore_cascades", Boolean, "Whether to accept that changes by cascading foreign keys are missing.").or("false"),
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

fn get<'a>(config: &'a ConnectorConfig, key: &str) -> Option<&'a str> {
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

/// Returns `USER@HOST[:PORT]`.
fn authority(config: &ConnectorConfig, errors: &mut Errors<'_>) -> String {
    let mut host = config["database.hostname"]
        .trim()
        .trim_matches(['[', ']'])
        .to_owned();
    if host.parse::<Ipv6Addr>().is_ok() {
        host = format!("[{host}]");
    } else if host.contains(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c)) {
        errors.insert(
            "database.hostname",
            "expected one host name or address".to_owned(),
        );
    }

    let port = get(config, "database.port")
        .map(|port| format!(":{port}"))
        .unwrap_or_default();
    format!("{}@{host}{port}", escape(config["database.user"].trim()))
}

/// Returns the encoding of a database source's records. The converters of keys and values must
/// agree on it.
fn encoding(config: &ConnectorConfig, errors: &mut Errors<'_>) -> Value {
    let mut encoding_of = |converter: &str, schemas: &'static str| {
        let is_avro = get(config, converter) == Some(AVRO);
        let omits_schemas = get(config, schemas) == Some("false");
        if is_avro && omits_schemas {
            errors.insert(schemas, "Avro always has schemas".to_owned());
        }
        if is_avro {
            "avro"
        } else if omits_schemas {
            "schemaless-json"
        } else {
            "json"
        }
    };
    let key = encoding_of("key.converter", "key.converter.schemas.enable");
    let value = encoding_of("value.converter", "value.converter.schemas.enable");

    if key != value {
        errors.insert(
            "key.converter",
            "keys and values must have the same converter and the same schemas.enable".to_owned(),
        );
    }
    value.into()
}

fn complete_postgres(config: &ConnectorConfig, spec: &mut Value, errors: &mut Errors<'_>) {
    let query = get(config, "database.sslmode")
        .map(|mode| format!("?sslmode={mode}"))
        .unwrap_or_default();
    let database = escape(config["database.dbname"].trim());
    spec["cdc"]["postgres"] =
        format!("postgres://{}/{database}{query}", authority(config, errors)).into();
    spec["cdc"]["encoding"] = encoding(config, errors);
}

fn complete_mysql(config: &ConnectorConfig, spec: &mut Value, errors: &mut Errors<'_>) {
    // Debezium's connectors for MySQL and MariaDB name the modes differently.
    let query = match get(config, "database.ssl.mode") {
        None => "",
        Some("disabled" | "disable") => "?sslmode=disable",
        Some("required" | "trust") => "?sslmode=require",
        Some("verify_ca" | "verify-ca") => "?sslmode=verify-ca",
        Some(_) => "?sslmode=verify-full",
    };
    spec["cdc"]["mysql"] = format!("mysql://{}{query}", authority(config, errors)).into();
    spec["cdc"]["encoding"] = encoding(config, errors);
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
