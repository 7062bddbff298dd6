//! Translates the single message transforms (KIP-66) of a Debezium connector to the settings of a
//! capture.
//!
//! The property `transforms` lists aliases, and `transforms.ALIAS.*` are the options of each.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tailwater_analytics_api::{ConnectorConfig, LogicalTable, Route};

use super::Errors;
use super::catalog::get;
use super::debezium::push;

const UNWRAP: &str = "io.debezium.transforms.ExtractNewRecordState";
const REGEX_ROUTER: &str = "org.apache.kafka.connect.transforms.RegexRouter";
const LOGICAL_ROUTER: &str = "io.debezium.transforms.ByLogicalTableRouter";
/// The newer name of [`LOGICAL_ROUTER`].
const LOGICAL_TOPIC_ROUTER: &str = "io.debezium.transforms.ToLogicalTopicRouter";

/// The options of one transform. Each is removed when it is used, and the rest are errors.
struct Options<'a, 'b> {
    alias: &'b str,
    /// The properties of all transforms that have not been used yet.
    unused: &'b mut BTreeMap<&'a str, &'a str>,
}

impl<'a> Options<'a, '_> {
    fn take(&mut self, option: &str) -> Option<&'a str> {
        let name = format!("transforms.{}.{option}", self.alias);
        self.unused.remove(name.as_str())
    }

    fn require(&mut self, option: &str) -> Result<String, String> {
        let value = self.take(option).map(str::to_owned);
        value.ok_or_else(|| format!("{option} is required"))
    }

    fn take_boolean(&mut self, option: &str) -> Result<Option<bool>, String> {
        let parsed = self.take(option).map(str::parse).transpose();
        parsed.map_err(|_| format!("{option} must be true or false"))
    }
}

/// Returns what an unwrapped delete becomes. The two older options were removed in Debezium 3.2.
fn unwrapped_deletes(options: &mut Options<'_, '_>) -> Result<&'static str, String> {
    const MODE: &str = "delete.tombstone.handling.mode";
    let old_mode = options.take("delete.handling.mode");
    let drops_tombstones = options.take_boolean("drop.tombstones")?;

    match options.take(MODE) {
        Some("tombstone" | "delete-to-tombstone") => return Ok("tombstone"),
        Some("drop") => return Ok("drop"),
        Some("rewrite") => return Ok("rewrite"),
        Some("rewrite-with-tombstone") => return Ok("rewrite-with-tombstone"),
        Some(_) => return Err(format!("{MODE} is not one of Debezium's modes")),
        None => {}
    }
    Ok(match (old_mode, drops_tombstones) {
        (None, None) | (Some("none"), _) | (None | Some("drop"), Some(false)) => "tombstone",
        (None | Some("drop"), _) => "drop",
        (Some("rewrite"), Some(false)) => "rewrite-with-tombstone",
        (Some("rewrite"), _) => "rewrite",
        _ => return Err("delete.handling.mode must be drop, none or rewrite".to_owned()),
    })
}

/// Converts `add.fields` or `add.headers` to entries of the form `FIELD:NAME`.
fn added_fields(options: &mut Options<'_, '_>, option: &str) -> Vec<String> {
    let prefix = options.take(&format!("{option}.prefix")).unwrap_or("__");
    let entries = options.take(option).unwrap_or_default().split(',');

    let mut added = Vec::new();
    for entry in entries.map(str::trim).filter(|entry| !entry.is_empty()) {
        let (field, name) = entry.split_once(':').unwrap_or((entry, entry));
        // A field may be given without the struct that it is in.
        let parent = match field {
            "op" | "ts_ms" | "ts_us" | "ts_ns" => "",
            "id" | "total_order" | "data_collection_order" => "transaction.",
            _ if field.contains('.') => "",
            _ => "source.",
        };
        added.push(format!(
            "{parent}{field}:{prefix}{}",
            name.replace('.', "_")
        ));
    }
    added
}

fn logical_route(options: &mut Options<'_, '_>) -> Result<Route, String> {
    let is_unique = options.take_boolean("key.enforce.uniqueness")?;
    let key_field = options.take("key.field.name");
    let key_field = key_field.unwrap_or("__dbz__physicalTableIdentifier");

    let mut logical_table = LogicalTable {
        key_field: is_unique.unwrap_or(true).then(|| key_field.to_owned()),
        ..LogicalTable::default()
    };
    if let Some(expression) = options.take("key.field.regex") {
        logical_table.key_from = Some(expression.to_owned());
        logical_table.key_to = options.require("key.field.replacement")?;
    }
    Ok(Route {
        from: options.require("topic.regex")?,
        to: options.require("topic.replacement")?,
        logical_table: Some(logical_table),
    })
}

fn apply(options: &mut Options<'_, '_>, cdc: &mut Value) -> Result<(), String> {
    match options.require("type")?.as_str() {
        UNWRAP if cdc.get("unwrap").is_some() => return Err("a row is unwrapped once".to_owned()),
        UNWRAP => {
            cdc["unwrap"] = json!({
                "deletes": unwrapped_deletes(options)?,
                "fields": added_fields(options, "add.fields"),
                "headers": added_fields(options, "add.headers"),
            });
        }
        REGEX_ROUTER => {
            let route = Route {
                from: options.require("regex")?,
                to: options.require("replacement")?,
                logical_table: None,
            };
            push(&mut cdc["routes"], json!(route));
        }
        LOGICAL_ROUTER | LOGICAL_TOPIC_ROUTER => {
            push(&mut cdc["routes"], json!(logical_route(options)?));
        }
        _ => {
            return Err(format!(
                "type must be {UNWRAP}, {REGEX_ROUTER} or {LOGICAL_ROUTER}; for anything else, \
                 add a `tailwater transforms` job"
            ));
        }
    }
    Ok(())
}

/// Adds the transforms in `config` to the settings `cdc` of a capture.
pub(super) fn complete<'a>(config: &'a ConnectorConfig, cdc: &mut Value, errors: &mut Errors<'a>) {
    let mut unused = BTreeMap::new();
    for (name, value) in config {
        if name.starts_with("transforms.") {
            unused.insert(name.as_str(), value.trim());
        }
    }

    let aliases = get(config, "transforms").map(|list| list.split(','));
    for alias in aliases.into_iter().flatten().map(str::trim) {
        let mut options = Options {
            alias,
            unused: &mut unused,
        };
        if let Err(error) = apply(&mut options, cdc) {
            errors.insert("transforms", format!("in {alias}, {error}"));
            return;
        }
    }

    for name in unused.into_keys() {
        let error = "not supported, or its transform is not listed in transforms";
        errors.insert(name, error.to_owned());
    }
}
