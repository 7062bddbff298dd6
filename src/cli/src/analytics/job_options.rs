//! The command-line flags that configure the long-running tasks of the analytics service, and their
//! conversion to settings. This file has the flags that all tasks share, and those of the tasks
//! that fill a table or a search index.
//!
//! - A *job* is such a task.
//! - A *sink* is a job that writes topics to a table.
//! - An *index* is a job that makes a topic searchable.
//! - A *transform* is a job that runs a jq or WebAssembly program on each record.
//! - A *pipeline* is a job with a source, steps and an output.
//!
//! Each struct of flags serializes to the keys of [`JobSettings`], with null for a flag that was
//! not given. `create` and `alter` call [`merge`] to lay those keys over the job's settings.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;
use serde_json::{Value, json};
use tailwater_analytics_api::{Job, JobKind, JobSettings, MODULE_BYTES_MAX, module_digest};

use super::parse_duration_ms;
use crate::completions;

/// The flags of one kind of job that both `create` and `alter` have.
pub(crate) trait JobOptions: Args + Debug + Serialize {
    const KIND: JobKind;
    /// The flags that only `create` has.
    type Immutable: Args + Debug + Serialize;
    /// The subcommands that only this kind has.
    type Action: Subcommand + Debug;

    /// Reports the side effects of changing a job to `new`, or of deleting it.
    fn explain(_old: &Job, _new: Option<&Job>) {}
}

#[derive(Debug, Subcommand)]
pub(crate) enum NoAction {}

impl JobOptions for SinkOptions {
    const KIND: JobKind = JobKind::Sink;
    type Immutable = TableOptions;
    type Action = NoAction;
}

impl JobOptions for IndexOptions {
    const KIND: JobKind = JobKind::Index;
    type Immutable = SourceOptions;
    type Action = NoAction;
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct SourceOptions {
    /// Topic to read
    #[arg(long, add = completions::topics())]
    topic: String,
    #[command(flatten)]
    #[serde(flatten)]
    start: StartOptions,
}

#[derive(Debug, Args, Serialize)]
pub(super) struct CommonOptions {
    /// Policy for a record that cannot be processed [default: stop]
    #[arg(long, value_name = "POLICY", value_parser = ["stop", "skip", "dead-letter"])]
    on_error: Option<String>,
    /// Topic for records that cannot be processed; implies --on-error dead-letter
    #[arg(long, value_name = "TOPIC", required_if_eq("on_error", "dead-letter"))]
    dead_letter_topic: Option<String>,
    /// File in the service's secrets directory with the job's Kafka credentials [default: the
    /// owner's permissions]
    #[arg(long, value_name = "NAME")]
    credentials_secret: Option<String>,
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct StartOptions {
    /// Start topics with the oldest record, or with the next new one
    #[arg(long, default_value = "earliest", value_parser = ["earliest", "latest"])]
    start: String,
    /// Apply --start even if a link has copied the topics from a cluster where this job may already
    /// have run
    #[arg(long)]
    start_over: bool,
}

#[derive(Debug, Args, Serialize)]
#[command(group = ArgGroup::new("destination").required(true))]
#[command(group = ArgGroup::new("source").required(true))]
#[command(group = ArgGroup::new("tables"))]
pub(crate) struct TableOptions {
    /// Topic to read, or several topics and patterns: 'orders,refunds-*'
    #[arg(long, group = "source", add = completions::topics())]
    topic: Option<String>,
    /// Merge each table of this capture, also one that is added later, into a table of its own in
    /// --namespace or below --delta
    #[arg(long, value_name = "NAME", group = "source", conflicts_with_all = ["table", "parquet"])]
    capture: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    start: StartOptions,
    /// Write an Iceberg table in the REST catalog at this URL, without /v1
    #[arg(long, value_name = "URL", group = "destination", requires = "tables")]
    iceberg: Option<String>,
    /// Write a Delta Lake table to a directory on the service's host, or to an s3://, gs:// or
    /// az:// URL
    #[arg(long, value_name = "LOCATION", group = "destination")]
    delta: Option<String>,
    /// Write plain Parquet files to a directory or URL, as with --delta
    #[arg(long, value_name = "LOCATION", group = "destination")]
    parquet: Option<String>,
    /// Iceberg table, which is created if it does not exist
    #[arg(long, value_name = "NAMESPACE.NAME", group = "tables", conflicts_with_all = ["delta", "parquet"])]
    table: Option<String>,
    /// Iceberg namespace for the tables of --capture, which is created if it does not exist
    #[arg(long, group = "tables", conflicts_with_all = ["topic", "delta", "parquet"])]
    namespace: Option<String>,
    /// Warehouse to request from the Iceberg catalog
    #[arg(long, conflicts_with_all = ["delta", "parquet"])]
    warehouse: Option<String>,
    /// Partition by the record's timestamp (hour, day or month), the time in a field
    /// ('day(FIELD)'), or a column's value (COLUMN)
    #[arg(long, value_name = "FIELD,...")]
    partition_by: Option<String>,
    /// Store _key as text, decoded with its schema if it has one, and its bytes in _raw_key
    #[arg(long)]
    decode_keys: bool,
    /// Add a row for each record (append), keep the latest row of each key (merge), or replace the
    /// table's rows and then append (overwrite) [default: append, and merge with --capture]
    #[arg(long, value_parser = ["append", "merge", "overwrite"])]
    mode: Option<String>,
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct SinkOptions {
    /// Compression of the Parquet files [default: zstd]
    #[arg(long, value_name = "CODEC", value_parser = ["zstd", "snappy", "gzip", "lz4", "none"])]
    compression: Option<String>,
    /// Time between commits [default: 1m]
    #[arg(long = "commit-interval", value_name = "DURATION", value_parser = parse_duration_ms)]
    commit_interval_ms: Option<u64>,
    /// Type of a field's column when it is created, such as price=decimal(10,2) or user.born=date;
    /// may be repeated
    #[arg(long = "type", value_name = "FIELD=TYPE")]
    types: Option<Vec<String>>,
    /// Fields to leave out of the table, such as user.password
    #[arg(long, value_name = "FIELD,...", value_delimiter = ',')]
    exclude: Option<Vec<String>>,
    /// What to do with a record that does not fit the table: adapt the table (add-columns), or
    /// reject the record (strict) [default: add-columns]
    #[arg(long, value_name = "MODE", value_parser = ["add-columns", "strict"])]
    schema_mode: Option<String>,
    /// Combine the small files of an Iceberg or Delta Lake table, as --mode merge always does
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    compact: Option<bool>,
    /// With --mode merge, let keys move between partitions and trust their timestamps, instead of
    /// failing
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    order_by_timestamp: Option<bool>,
    /// With --mode merge, rewrite each file that has a changed row, for readers without position
    /// deletes or deletion vectors
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    copy_on_write: Option<bool>,
    /// File in the service's secrets directory with the Iceberg catalog's credentials
    #[arg(long, value_name = "NAME")]
    catalog_secret: Option<String>,
    /// File in the service's secrets directory with the bucket's settings [default: the service's
    /// environment]
    #[arg(long, value_name = "NAME")]
    storage_secret: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    common: CommonOptions,
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct IndexOptions {
    /// Fields of the value to index, such as customer.name [default: all]
    #[arg(long = "field", value_name = "FIELD,...", value_delimiter = ',')]
    fields: Option<Vec<String>>,
    /// Field that holds each record's vector, for semantic search
    #[arg(long, value_name = "FIELD")]
    #[serde(rename = "vectors.field")]
    vector_field: Option<String>,
    /// Embedding model: a Hugging Face ID, a folder on the service's host (/PATH or ./PATH), or a
    /// name at --endpoint
    #[arg(long)]
    #[serde(rename = "vectors.model")]
    model: Option<String>,
    /// Base URL of an OpenAI-compatible embeddings API
    #[arg(long, value_name = "URL")]
    #[serde(rename = "vectors.endpoint")]
    endpoint: Option<String>,
    /// File in the service's secrets directory with the key for --endpoint
    #[arg(long, value_name = "NAME")]
    #[serde(rename = "vectors.api_key_secret")]
    api_key_secret: Option<String>,
    /// Fields whose text the model embeds [default: all indexed text]
    #[arg(long = "text-field", value_name = "FIELD,...", value_delimiter = ',')]
    #[serde(rename = "vectors.text_fields")]
    text_fields: Option<Vec<String>>,
    #[command(flatten)]
    #[serde(flatten)]
    common: CommonOptions,
}

/// Applies the given flags to `settings`. An empty value removes a setting.
pub(super) fn merge(settings: &mut JobSettings, options: &impl Serialize) -> anyhow::Result<()> {
    let mut given: JobSettings = serde_json::from_value(json!(options))?;
    given.retain(|_, value| !value.is_null());

    // A new error policy replaces the old dead-letter topic, and a dead-letter topic implies its
    // policy.
    if given.contains_key("on_error") {
        settings.remove("dead_letter_topic");
    } else if given
        .get("dead_letter_topic")
        .is_some_and(|topic| topic != "")
    {
        given.insert("on_error".to_owned(), json!("dead-letter"));
    }

    // A transform has one program, so a new program of either kind replaces the old program.
    if given.contains_key("jq") || given.contains_key("wasm") {
        settings.retain(|key, _| key != "jq" && key != "wasm");
    }

    if let Some(Value::Array(variables)) = given.get_mut("env") {
        let old = settings.get("env").and_then(Value::as_array);
        *variables = merge_variables(old.map_or(&[], Vec::as_slice), variables);
    }

    // Overwrite the old settings, and drop those that were given an empty value. The empty path
    // stands for the current directory.
    settings.append(&mut given);
    settings.retain(|_, value| value != "" && *value != json!([""]));
    resolve_paths(settings, Some(Path::new("")))
}

/// Merges two lists of `NAME=VALUE` strings by name. `NAME=` without a value removes a variable.
fn merge_variables(old: &[Value], new: &[Value]) -> Vec<Value> {
    // The key is the text up to and including the first `=`. A later entry replaces an earlier one.
    let mut by_name = BTreeMap::new();
    for variable in old.iter().chain(new).filter_map(Value::as_str) {
        by_name.insert(variable.split_inclusive('=').next(), variable);
    }

    let mut merged = Vec::new();
    for (name, variable) in by_name {
        let is_removal = name == Some(variable) && variable.ends_with('=');
        if !is_removal {
            merged.push(json!(variable));
        }
    }
    merged
}

/// Resolves the paths in a part of a pipeline.
fn resolve_nested_paths(value: &mut Value, directory: Option<&Path>) -> anyhow::Result<()> {
    match value {
        Value::Array(items) => items
            .iter_mut()
            .try_for_each(|item| resolve_nested_paths(item, directory)),
        Value::Object(members) => {
            let mut settings = JobSettings::from_iter(std::mem::take(members));
            resolve_paths(&mut settings, directory)?;
            members.extend(settings);
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Prepares the paths in `settings` for the service, which has another working directory.
///
/// Paths that are relative to `directory` become absolute, and the path of a WebAssembly module is
/// replaced by the module's digest and content. If `directory` is `None`, both kinds of path are
/// errors.
pub(crate) fn resolve_paths(
    settings: &mut JobSettings,
    directory: Option<&Path>,
) -> anyhow::Result<()> {
    // Embed the module, unless `wasm` is already a digest.
    if let Some(file) = settings
        .get("wasm")
        .and_then(Value::as_str)
        .filter(|wasm| !wasm.starts_with("sha256:"))
    {
        let directory = directory.context("this file cannot refer to other files with `wasm`")?;
        let module =
            std::fs::read(directory.join(file)).with_context(|| format!("cannot read {file}"))?;
        anyhow::ensure!(
            module.len() <= MODULE_BYTES_MAX,
            "{file} exceeds the limit of {} MiB",
            MODULE_BYTES_MAX >> 20
        );
        settings.extend([
            ("wasm".to_owned(), module_digest(&module).into()),
            ("module".to_owned(), BASE64_STANDARD.encode(module).into()),
        ]);
    }

    for (key, value) in settings {
        // These keys hold the parts of a pipeline, which have settings of their own.
        if ["source", "steps", "output", "file", "lake"].contains(&key.as_str()) {
            resolve_nested_paths(value, directory)?;
        }

        let Value::String(text) = value else { continue };

        // A location with a colon is a URL, such as `s3://bucket`. A model is a path only if it
        // starts with a dot or a slash, because Hugging Face IDs look like relative paths.
        let is_relative = match key.as_str() {
            "delta" | "parquet" => {
                !text.is_empty() && !text.starts_with('/') && !text.contains(':')
            }
            "path" => !text.starts_with('/'),
            "vectors.model" => text.starts_with('.'),
            _ => false,
        };
        if is_relative {
            let directory =
                directory.with_context(|| format!("`{key}` must be an absolute path"))?;

            // Resolve `..` in the text of the path, without accessing the file system.
            let mut path = PathBuf::new();
            for component in std::path::absolute(directory.join(&*text))?.components() {
                match component {
                    Component::ParentDir => _ = path.pop(),
                    component => path.push(component),
                }
            }
            *text = path.display().to_string();
        }
    }
    Ok(())
}
