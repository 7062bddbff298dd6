//! The properties of the built-in classes that capture a database, which are Debezium's.
//!
//! A property either sets a setting of the capture, or is in [`IRRELEVANT`]. The names of masks and
//! of `transforms` have variable parts, so these are parsed here instead of being listed.
//!
//! The ignored properties are listed one by one, because others with the same prefixes hold
//! passwords. `heartbeat.action.query` is rejected, because somebody may be watching the table that
//! it writes.

use std::net::Ipv6Addr;

use serde_json::{Value, json};
use tailwater_analytics_api::{ColumnMask, ConnectorConfig};
use tailwater_schema::rest::escape;

use super::Format::{Boolean, List, Names, Number, OneOf, Patterns, Secret, Text};
use super::catalog::{get, optional, required};
use super::{Errors, Property, transforms};

const JSON: &str = "org.apache.kafka.connect.json.JsonConverter";
const AVRO: &str = "io.confluent.connect.avro.AvroConverter";
const KEY_COLUMNS: &str = "message.key.columns";
const SKIPPED_OPERATIONS: &str = "skipped.operations";
const TOPIC_CREATION_PREFIX: &str = "topic.creation.default.";

#[rustfmt::skip]
pub(super) const CAPTURE: &[Property] = &[
    required("database.hostname", "", Text, "The server's name or address."),
    optional("database.port", "", Number, "The server's port, if it is not the usual one."),
    required("database.user", "", Text, "The user."),
    optional("database.password", "cdc.password_secret", Secret, "The user's password."),
    optional("database.sslrootcert", "cdc.ca_secret", Secret, "The CAs in PEM, instead of the system's."),
    optional("table.include.list", "cdc.tables", Names, "The tables, as regular expressions with their schema or database. By default, all."),
    optional("table.exclude.list", "cdc.exclude_tables", Patterns, "The tables to leave out."),
    optional("column.include.list", "cdc.columns", Patterns, "The only columns to capture, as regular expressions of SCHEMA.TABLE.COLUMN."),
    optional("column.exclude.list", "cdc.exclude_columns", Patterns, "The columns to leave out. To mask columns, set column.mask.with.LENGTH.chars, column.truncate.to.LENGTH.chars or column.mask.hash[.v2].SHA-256.with.salt.${secret:NAME}."),
    optional("column.text.list", "cdc.text_columns", Names, "The columns to capture as text."),
    optional(KEY_COLUMNS, "", Text, "The keys that replace primary keys, as TABLE:COLUMN,COLUMN;TABLE:COLUMN."),
    optional("topic.prefix", "name", Text, "The start of the topics' names, and the job's name. The default is the connector's. Set topic.creation.default.* for the settings of new topics."),
    optional("decimal.handling.mode", "cdc.decimals", OneOf(&["precise", "string", "double"]), "The form of decimals.").or("precise"),
    optional("time.precision.mode", "", OneOf(&["adaptive", "connect", "adaptive_time_microseconds", "microseconds", "nanoseconds", "isostring"]), "The form of dates and times.").or("adaptive"),
    optional("binary.handling.mode", "", OneOf(&["bytes"]), "Binary values are bytes.").or("bytes"),
    optional("key.converter", "", OneOf(&[JSON, AVRO]), "The same as value.converter."),
    optional("value.converter", "", OneOf(&[JSON, AVRO]), "The encoding. Avro uses the service's registry.").or(JSON),
    optional("key.converter.schemas.enable", "", Boolean, "The same as value.converter.schemas.enable."),
    optional("value.converter.schemas.enable", "", Boolean, "Whether JSON includes the schema.").or("true"),
    optional("transforms", "", List, "The aliases of transforms of the types ExtractNewRecordState, RegexRouter and ByLogicalTableRouter."),
    optional("snapshot.mode", "", OneOf(&["initial", "no_data", "never", "schema_only"]), "Whether the tables start with a snapshot. Without one, their topics may have earlier records.").or("initial"),
    optional("auto.snapshot", "cdc.auto_snapshot", Boolean, "Whether to read a table again when DDL changes its rows. By default, unless a marker can describe the change."),
    optional("expose.columns", "cdc.expose_columns", List, "The columns to capture as they are, although they may be excluded or masked ones under a new name."),
    optional("markers", "cdc.markers", Boolean, "Whether to write the records without key and value that let lake sinks follow reloads and migrations.").or("false"),
    optional(SKIPPED_OPERATIONS, "", List, "The changes to leave out: c, u, d and t, or none.").or("none"),
    optional("tombstones.on.delete", "cdc.tombstones", Boolean, "Whether a tombstone follows each delete.").or("true"),
    optional("event.processing.failure.handling.mode", "", OneOf(&["fail", "warn", "skip"]), "Whether an invalid row pauses its table, or is counted and left out.").or("fail"),
    optional("include.schema.changes", "", OneOf(&["false"]), "There is no topic with DDL.").or("false"),
    optional("provide.transaction.metadata", "", OneOf(&["false"]), "There is no topic with transactions.").or("false"),
    optional("exactly.once.support", "", OneOf(&["requested", "required"]), "Changes are always captured exactly once.").or("requested"),
];

#[rustfmt::skip]
pub(super) const POSTGRES_SOURCE: &[Property] = &[
    required("database.dbname", "", Text, "The database."),
    optional("database.sslmode", "", OneOf(&["disable", "require", "verify-ca", "verify-full"]), "TLS, which by default is verified unless the server is local."),
    optional("schema.include.list", "cdc.schemas", Patterns, "The only schemas to capture, as regular expressions."),
    optional("schema.exclude.list", "cdc.exclude_schemas", Patterns, "The schemas to leave out."),
    optional("plugin.name", "", OneOf(&["pgoutput"]), "The logical decoding plugin.").or("pgoutput"),
    optional("slot.name", "cdc.slot", Text, "The replication slot, which may exist. The default contains the job's ID."),
    optional("slot.drop.on.stop", "", OneOf(&["false"]), "Stopping the connector keeps the slot.").or("false"),
    optional("slot.keep.on.delete", "cdc.keep_slot", Boolean, "Whether the replication slot outlives the connector. By default it is dropped.").or("false"),
    optional("publication.name", "cdc.publication", Text, "The publication, which may exist. The default is tailwater_ and the job's name."),
    optional("publication.autocreate.mode", "", OneOf(&["filtered", "disabled", "all_tables"]), "Whether the publication is created and extended. It only ever gets the captured tables.").or("filtered"),
    optional("publish.via.partition.root", "", OneOf(&["true"]), "A partition's changes are those of its partitioned table.").or("true"),
    optional("include.unknown.datatypes", "", OneOf(&["true"]), "A column of an unknown type is text.").or("true"),
    optional("interval.handling.mode", "", OneOf(&["numeric"]), "An interval is a number of microseconds.").or("numeric"),
    optional("hstore.handling.mode", "", OneOf(&["json"]), "An hstore is JSON.").or("json"),
];

#[rustfmt::skip]
pub(super) const MYSQL_SOURCE: &[Property] = &[
    optional("database.include.list", "cdc.schemas", Patterns, "The only databases to capture, as regular expressions."),
    optional("database.exclude.list", "cdc.exclude_schemas", Patterns, "The databases to leave out."),
    optional("bigint.unsigned.handling.mode", "", OneOf(&["long"]), "A BIGINT UNSIGNED is a 64-bit integer.").or("long"),
    optional("database.ssl.mode", "", OneOf(&["disabled", "required", "verify_ca", "verify_identity", "disable", "trust", "verify-ca", "verify-full"]), "TLS, which by default is verified unless the server is local."),
    optional("ignore.cascades", "cdc.ignore_cascades", Boolean, "Whether to accept that changes by cascading foreign keys are missing.").or("false"),
];

/// The properties that are accepted without an effect. They tune or feed parts of Debezium that a
/// capture lacks, and change neither the tables' records nor the database.
const IRRELEVANT: &[&str] = &[
    // A capture sizes its own batches and chunks, and takes no locks.
    "incremental.snapshot.chunk.size",
    "max.batch.size",
    "max.queue.size",
    "max.queue.size.in.bytes",
    "poll.interval.ms",
    "producer.override.batch.size",
    "producer.override.buffer.memory",
    "producer.override.compression.type",
    "producer.override.linger.ms",
    "producer.override.max.request.size",
    "snapshot.fetch.size",
    "snapshot.lock.timeout.ms",
    "snapshot.locking.mode",
    "snapshot.max.threads",
    // It confirms its position while its tables are idle, and it always reconnects.
    "connect.keep.alive",
    "database.tcpKeepAlive",
    "errors.retry.delay.max.ms",
    "errors.retry.timeout",
    "heartbeat.interval.ms",
    "retriable.restart.connector.wait.ms",
    "slot.max.retries",
    "slot.retry.delay.ms",
    "status.update.interval.ms",
    // Its errors are in its status.
    "errors.log.enable",
    "errors.log.include.messages",
    // It needs no history of MySQL's schemas, no replica ID and no JDBC driver.
    "database.allowPublicKeyRetrieval",
    "database.connectionTimeZone",
    "database.server.id",
    "schema.history.internal",
    "schema.history.internal.file.filename",
    "schema.history.internal.kafka.bootstrap.servers",
    "schema.history.internal.kafka.topic",
    "schema.history.internal.skip.unparseable.ddl",
    "schema.history.internal.store.only.captured.databases.ddl",
    "schema.history.internal.store.only.captured.tables.ddl",
];

/// What to do about the rejected properties whose names start like this.
#[rustfmt::skip]
const ADVICE: &[(&str, &str)] = &[
    ("schema.history.", "not needed, remove it"),
    ("database.history", "not needed, remove it"),
    ("heartbeat.", "not needed, because idle tables retain no log: remove it"),
    ("signal.", "not supported; `tailwater cdc snapshot` requests a snapshot"),
    ("database.server.name", "its name is now topic.prefix"),
    ("key.converter.schema.registry.", "not supported, because Avro uses the service's registry"),
    ("value.converter.schema.registry.", "not supported, because Avro uses the service's registry"),
];

/// Returns whether a capture takes a property that its class does not list.
pub(super) fn takes_unlisted(name: &str) -> bool {
    let prefixes = [
        "transforms.",
        "column.mask.",
        "column.truncate.",
        TOPIC_CREATION_PREFIX,
    ];
    IRRELEVANT.contains(&name) || prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns what to do about one of Debezium's properties that a capture rejects.
pub(super) fn advice(name: &str) -> Option<&'static str> {
    let found = ADVICE.iter().find(|(prefix, _)| name.starts_with(prefix));
    found.map(|(_, advice)| *advice)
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

/// Returns the rule of a mask's property, as in a [`ColumnMask`].
fn mask_rule(name: &str) -> Result<String, &'static str> {
    let length_after = |prefix| name.strip_prefix(prefix)?.strip_suffix(".chars");
    if let Some(length) = length_after("column.mask.with.") {
        return Ok(format!("stars:{length}"));
    } else if let Some(length) = length_after("column.truncate.to.") {
        return Ok(format!("truncate:{length}"));
    }

    let hash = name.strip_prefix("column.mask.hash.");
    let (algorithm, salt) = hash
        .and_then(|rest| rest.split_once(".with.salt."))
        .ok_or("not a known kind of mask")?;
    let kind = match algorithm {
        "SHA-256" => "hash-v1",
        "v2.SHA-256" => "hash",
        _ => return Err("the only algorithm is SHA-256"),
    };
    let secret = salt
        .strip_prefix("${secret:")
        .and_then(|rest| rest.strip_suffix('}'))
        .ok_or(
            "write the salt as ${secret:NAME}, where NAME is a file in --analytics-secrets-dir, \
             because the properties are stored in a topic",
        )?;
    Ok(format!("{kind}:{secret}"))
}

/// Returns the masks of one property.
fn masks(name: &str, value: &str) -> Result<Vec<ColumnMask>, String> {
    let rule = mask_rule(name)?;
    let patterns = Patterns.parse(value).map_err(|error| error.to_string())?;

    let mut masks = Vec::new();
    for pattern in patterns.as_array().into_iter().flatten() {
        let text = format!("{}={rule}", pattern.as_str().unwrap_or_default());
        masks.push(ColumnMask::try_from(text).map_err(|_| "its length is invalid")?);
    }
    Ok(masks)
}

/// Converts `TABLE:COLUMN,COLUMN;TABLE:COLUMN`, whose parts are regular expressions, to patterns of
/// columns.
fn key_columns(value: &str) -> Result<Value, String> {
    let mut expressions = Vec::new();
    for entry in value.split(';').filter(|entry| !entry.trim().is_empty()) {
        let (table, columns) = entry
            .rsplit_once(':')
            .ok_or("expected TABLE:COLUMN,COLUMN;TABLE:COLUMN")?;
        let table = table.trim().trim_end_matches('$');
        for column in columns.split(',') {
            expressions.push(format!(r"(?:{table})\.(?:{})", column.trim()));
        }
    }
    let patterns = Patterns.parse(&expressions.join(","));
    patterns.map_err(|error| error.to_string())
}

/// Applies a property `topic.creation.default.KEY` to the settings of new topics (KIP-158).
fn add_topic_setting(cdc: &mut Value, key: &str, value: &str) -> Result<(), String> {
    let setting = match key {
        "partitions" => "topic_partitions",
        "replication.factor" => "topic_replicas",
        _ => {
            push(&mut cdc["topic_configs"], format!("{key}={value}").into());
            return Ok(());
        }
    };
    // The value -1 asks for the default.
    if value != "-1" {
        cdc[setting] = Number.parse(value).map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Adds an item to an array, which is null while it is empty.
pub(super) fn push(array: &mut Value, item: Value) {
    match array {
        Value::Array(items) => items.push(item),
        _ => *array = json!([item]),
    }
}

/// Applies a property whose name or value needs parsing. It ignores all others.
fn apply_parsed(cdc: &mut Value, name: &str, value: &str) -> Result<(), String> {
    if name.starts_with("column.mask.") || name.starts_with("column.truncate.") {
        for mask in masks(name, value)? {
            push(&mut cdc["mask_columns"], json!(mask));
        }
    } else if let Some(key) = name.strip_prefix(TOPIC_CREATION_PREFIX) {
        add_topic_setting(cdc, key, value)?;
    } else if name == KEY_COLUMNS {
        cdc["key_columns"] = key_columns(value)?;
    } else if name == SKIPPED_OPERATIONS && value != "none" {
        for operation in value.split(',').map(str::trim) {
            if !["c", "u", "d", "t"].contains(&operation) {
                return Err("expected some of c, u, d and t, or none".to_owned());
            }
            push(&mut cdc["skip_operations"], operation.into());
        }
    }
    Ok(())
}

/// Adds the settings that both kinds of database have.
fn complete_capture<'a>(config: &'a ConnectorConfig, spec: &mut Value, errors: &mut Errors<'a>) {
    if let Some("warn" | "skip") = get(config, "event.processing.failure.handling.mode") {
        spec["on_error"] = "skip".into();
    }

    let cdc = &mut spec["cdc"];
    cdc["encoding"] = encoding(config, errors);
    if cdc["tables"].is_null() {
        cdc["tables"] = json!(["*.*"]);
    }
    // Consumers that were written for Debezium do not expect markers.
    if cdc["markers"].is_null() {
        cdc["markers"] = false.into();
    }
    if let Some("no_data" | "never" | "schema_only") = get(config, "snapshot.mode") {
        cdc["skip_snapshot"] = true.into();
    }
    if let Some(mode) = get(config, "time.precision.mode").filter(|mode| *mode != "adaptive") {
        cdc["time_precision"] = mode.replace('_', "-").into();
    }

    for (name, value) in config {
        if let Err(error) = apply_parsed(cdc, name, value.trim()) {
            errors.insert(name, error);
        }
    }
    transforms::complete(config, cdc, errors);
}

pub(super) fn complete_postgres<'a>(
    config: &'a ConnectorConfig,
    spec: &mut Value,
    errors: &mut Errors<'a>,
) {
    let query = get(config, "database.sslmode")
        .map(|mode| format!("?sslmode={mode}"))
        .unwrap_or_default();
    let database = escape(config["database.dbname"].trim());
    spec["cdc"]["postgres"] =
        format!("postgres://{}/{database}{query}", authority(config, errors)).into();
    if get(config, "publication.autocreate.mode") == Some("disabled") {
        spec["cdc"]["fixed_publication"] = true.into();
    }
    complete_capture(config, spec, errors);
}

pub(super) fn complete_mysql<'a>(
    config: &'a ConnectorConfig,
    spec: &mut Value,
    errors: &mut Errors<'a>,
) {
    // Debezium's connectors for MySQL and MariaDB name the modes differently.
    let query = match get(config, "database.ssl.mode") {
        None => "",
        Some("disabled" | "disable") => "?sslmode=disable",
        Some("required" | "trust") => "?sslmode=require",
        Some("verify_ca" | "verify-ca") => "?sslmode=verify-ca",
        Some(_) => "?sslmode=verify-full",
    };
    spec["cdc"]["mysql"] = format!("mysql://{}{query}", authority(config, errors)).into();
    complete_capture(config, spec, errors);
}
