//! The settings of a *pipeline* (docs/pipelines.md): a background job of the analytics service that
//! reads a source, passes each record through steps, and writes the results to an output.
//!
//! An *external* output is anything but a topic of this cluster. Results wait for it in a buffer
//! topic. A *secret* is a file with credentials on the service's host, which the settings refer to
//! by name.

use std::mem::discriminant;

use serde::{Deserialize, Serialize};

use crate::{CdcSpec, SinkMode, SinkSpec};

/// A source, steps and an output. The service sets the job's `topic` from the source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PipelineSpec {
    /// The origin of the records.
    pub source: PipelineSource,
    /// Up to 8 programs, each of which gets the results of the one before.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<PipelineStep>,
    /// The destination of the results.
    pub output: PipelineOutput,
    /// The size of the undelivered results at which the source waits for an external output. The
    /// default is 1 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buffer_bytes: Option<u64>,
    /// Whether steps may drop changes or replace keys although the output merges or upserts by key.
    /// The output then keeps the rows that those changes would have updated or deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_stale_rows: bool,
}

impl PipelineSpec {
    /// Returns whether the source or the output names a host or a path, so that the pipeline uses
    /// the service's network access or files.
    pub(crate) fn is_privileged(&self) -> bool {
        !matches!(
            (&self.source, &self.output),
            (
                PipelineSource::Topics(_) | PipelineSource::Generator(_),
                PipelineOutput::Topic(_)
            )
        )
    }

    /// Returns the name of a setting that differs in `new` and cannot be changed, because the
    /// pipeline's stored progress refers to it.
    pub(crate) fn immutable_difference(&self, new: &Self) -> Option<&'static str> {
        self.source_difference(new)
            .or_else(|| self.output_difference(new))
    }

    fn source_difference(&self, new: &Self) -> Option<&'static str> {
        match (&self.source, &new.source) {
            (PipelineSource::Database(old), PipelineSource::Database(new)) => {
                if let Some(setting) = old.immutable_difference(new) {
                    return Some(setting);
                }
                (self.output.is_keyed() && old.tables != new.tables).then_some("tables")
            }
            (PipelineSource::Http(_), PipelineSource::Http(_))
            | (PipelineSource::Generator(_), PipelineSource::Generator(_)) => None,
            (PipelineSource::Mqtt(old), PipelineSource::Mqtt(new)) => {
                if old.filters != new.filters {
                    return Some("filters");
                }
                (old.client_id != new.client_id).then_some("client_id")
            }
            (old, new) => (old != new).then_some("source"),
        }
    }

    fn output_difference(&self, new: &Self) -> Option<&'static str> {
        match (&self.output, &new.output) {
            (PipelineOutput::Lake(old), PipelineOutput::Lake(new)) => old.immutable_difference(new),
            (PipelineOutput::Postgres(old), PipelineOutput::Postgres(new)) => {
                (old.table != new.table).then_some("table")
            }
            (old, new) => (discriminant(old) != discriminant(new)).then_some("output"),
        }
    }
}

fn without_query(url: &str) -> &str {
    url.split('?').next().unwrap_or_default()
}

/// The origin of a pipeline's records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PipelineSource {
    /// Topics of this cluster, by name.
    Topics(Vec<String>),
    /// The rows and changes of PostgreSQL, MySQL or MariaDB tables.
    Database(Box<CdcSpec>),
    /// The lines of files.
    File(FileSource),
    /// The responses of a URL.
    Http(HttpSource),
    /// The messages of an MQTT server.
    Mqtt(Box<MqttSource>),
    /// Generated records.
    Generator(GeneratorSource),
}

impl PipelineSource {
    /// Returns the topics that it reads, separated by commas.
    #[must_use]
    pub fn topics(&self) -> String {
        match self {
            Self::Topics(names) => names.join(","),
            _ => String::new(),
        }
    }

    /// Returns a short description, such as `file /var/log/app.log`.
    #[must_use]
    pub fn summary(&self) -> String {
        match self {
            Self::Topics(_) => self.topics(),
            Self::Database(cdc) => format!("{} {}", without_query(cdc.url()), cdc.tables.join(",")),
            Self::File(file) => format!("file {}", file.path),
            Self::Http(http) => {
                let url = http.url.as_deref().or(http.url_secret.as_deref());
                without_query(url.unwrap_or_default()).to_owned()
            }
            Self::Mqtt(mqtt) => format!("{} {}", mqtt.url, mqtt.filters.join(",")),
            Self::Generator(_) => "generator".to_owned(),
        }
    }
}

/// Files on the service's host. Each line is the value of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileSource {
    /// An absolute path. In its last component, `*` matches any characters.
    pub path: String,
}

/// A URL that is polled with `GET`. Each response is the value of a record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpSource {
    /// The URL, in whose query `{cursor}` stands for the last cursor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Instead, the secret with a URL that contains a credential.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url_secret: Option<String>,
    /// The time between requests. The default is a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// The JSON pointer (RFC 6901) to the next cursor in a response, such as `/next`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// The secret with request headers, in lines such as `Authorization: Bearer TOKEN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers_secret: Option<String>,
    /// The secret with the CAs of the server's certificate, in PEM. The default is the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret: Option<String>,
    /// The time limit of a request. The default is 30 seconds, and the maximum 60.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

/// Subscriptions on an MQTT 5 server. A message's topic is the key of a record, and its payload the
/// value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MqttSource {
    /// `mqtt://[USER@]HOST[:PORT]`, or the same with `mqtts` for TLS.
    pub url: String,
    /// Up to 100 topic filters, such as `sensors/#`.
    pub filters: Vec<String>,
    /// How long the server keeps the session of a stopped pipeline. The default is 7 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_expiry_s: Option<u32>,
    /// The client identifier. The default contains the job's ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The secret with the user's password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_secret: Option<String>,
    /// The secret with the CAs of the server's certificate, in PEM. The default is the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret: Option<String>,
    /// The secret with the client's certificate chain and private key, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_secret: Option<String>,
}

/// Records from the templates of `tailwater produce`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GeneratorSource {
    /// The template of values.
    pub value: String,
    /// The template of keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Records per second. The default is 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<u32>,
    /// The number of records in all. By default there is no end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
}

/// A program, as in a [`TransformSpec`](crate::TransformSpec). It has either `jq` or `wasm`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PipelineStep {
    /// A jq expression from a record to any number of records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jq: Option<String>,
    /// The digest of a WebAssembly module.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wasm: Option<String>,
    /// The module in Base64. Only a request that sets or changes `wasm` has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub module: Option<String>,
    /// Environment variables, each as `NAME=VALUE`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<String>,
}

/// The destination of a pipeline's results.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PipelineOutput {
    /// A topic of this cluster.
    Topic(String),
    /// A topic of another cluster.
    Kafka(KafkaOutput),
    /// A lake table.
    Lake(Box<SinkSpec>),
    /// A PostgreSQL table.
    Postgres(PostgresOutput),
    /// A URL.
    Webhook(WebhookOutput),
    /// An MQTT server.
    Mqtt(Box<MqttOutput>),
}

impl PipelineOutput {
    /// Returns whether a record replaces the row with its key.
    #[must_use]
    pub fn is_keyed(&self) -> bool {
        match self {
            Self::Lake(sink) => sink.mode == SinkMode::Merge,
            Self::Postgres(table) => table.mode == PostgresMode::Upsert,
            _ => false,
        }
    }

    /// Returns a short description, such as `iceberg shop.orders`.
    #[must_use]
    pub fn summary(&self) -> String {
        match self {
            Self::Topic(name) => name.clone(),
            Self::Kafka(remote) => format!("{} at {}", remote.topic, remote.bootstrap),
            Self::Lake(sink) => sink.destination(),
            Self::Postgres(table) => format!("{} {}", without_query(&table.url), table.table),
            Self::Mqtt(mqtt) => mqtt.url.clone(),
            Self::Webhook(hook) => {
                let url = hook.url.as_deref().or(hook.url_secret.as_deref());
                format!("webhook {}", without_query(url.unwrap_or_default()))
            }
        }
    }
}

/// An existing topic of any Kafka cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KafkaOutput {
    /// Brokers as `HOST:PORT`, separated by commas.
    pub bootstrap: String,
    /// The topic.
    pub topic: String,
    /// The secret with the client properties for TLS and SASL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_secret: Option<String>,
    /// The URL of that cluster's schema registry, to which schemas are copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry: Option<String>,
    /// The secret with the registry's `USER:PASSWORD`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry_secret: Option<String>,
    /// The secret with the CAs of the registry's certificate, in PEM. The default is the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry_ca_secret: Option<String>,
    /// Whether schema IDs stay as they are, because they mean the same in both clusters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_schema_ids: bool,
}

/// An existing PostgreSQL table. The fields of a value go to the columns with their names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PostgresOutput {
    /// `postgres://USER@HOST[:PORT]/DATABASE[?sslmode=MODE]`.
    pub url: String,
    /// The table, as `SCHEMA.TABLE` without quotes.
    pub table: String,
    /// How records change the table.
    #[serde(default)]
    pub mode: PostgresMode,
    /// The secret with the user's password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_secret: Option<String>,
    /// The secret with the CAs of the server's certificate, in PEM. The default is the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret: Option<String>,
}

/// The way in which records change a PostgreSQL table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PostgresMode {
    /// Each record adds a row.
    #[default]
    Insert,
    /// Each record inserts, updates or deletes a row by the table's primary key.
    Upsert,
}

/// An MQTT 5 server that gets the value of each record with QoS 1.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MqttOutput {
    /// `mqtt://[USER@]HOST[:PORT]`, or the same with `mqtts` for TLS.
    pub url: String,
    /// The topic name, in which `{key}` stands for the record's key. The default is `{key}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// Whether the server retains the last message of each topic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retain: bool,
    /// The client identifier. The default contains the job's ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The secret with the user's password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_secret: Option<String>,
    /// The secret with the CAs of the server's certificate, in PEM. The default is the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret: Option<String>,
    /// The secret with the client's certificate chain and private key, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_secret: Option<String>,
}

/// A URL that gets the value of each record with `POST`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookOutput {
    /// The URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Instead, the secret with a URL that contains a credential.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url_secret: Option<String>,
    /// The secret with request headers, in lines such as `Authorization: Bearer TOKEN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers_secret: Option<String>,
    /// The secret with the CAs of the server's certificate, in PEM. The default is the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret: Option<String>,
    /// The time limit of a request. The default is 30 seconds, and the maximum 60.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}
