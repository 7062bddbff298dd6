//! Reads and changes this process's log levels as the configuration resource `BROKER_LOGGER`
//! (KIP-412).
//!
//! DescribeConfigs calls [`describe`], and IncrementalAlterConfigs calls [`alter`]. The resource's
//! name is a broker ID, each config key is a logger, and each value is a level. The levels are not
//! stored in the metadata, so they last only until the process restarts.

use std::collections::BTreeMap;

use tailwater_broker::BrokerError;
use tailwater_metadata::MetadataError::{self, InvalidConfig, InvalidRequest};
use tailwater_metadata::config::{
    Alteration, ConfigChange, ConfigEntry, ConfigOperation, ConfigQuery, ConfigSource, ConfigType,
    DELETE, SET,
};
use tracing::level_filters::LevelFilter;

use crate::config::Loggers;
use crate::shard::Shard;

/// Returns the levels of the requested loggers as config entries.
pub(super) fn describe(
    shard: &Shard,
    query: &ConfigQuery,
) -> Result<Vec<ConfigEntry>, BrokerError> {
    let mut levels = loggers_of(shard, &query.resource.name)?.list();
    if let Some(names) = &query.names {
        levels.retain(|name, _| names.contains(name));
    }

    let entries = levels.into_iter().map(|(name, level)| ConfigEntry {
        name,
        value: Some(level.to_string().to_uppercase()),
        read_only: false,
        source: ConfigSource::DynamicBrokerLogger,
        sensitive: false,
        synonyms: Vec::new(),
        kind: ConfigType::String,
        documentation: None,
    });
    Ok(entries.collect())
}

/// Applies all of a change, or none of it.
pub(super) fn alter(
    shard: &Shard,
    change: &ConfigChange,
    validate_only: bool,
) -> Result<(), BrokerError> {
    let loggers = loggers_of(shard, &change.resource.name)?;
    let Alteration::Operations(operations) = &change.alteration else {
        return Err(InvalidRequest("Log levels need IncrementalAlterConfigs.".to_owned()).into());
    };

    // Validate every operation before any level is set.
    let known = loggers.list();
    let mut levels = BTreeMap::new();
    for ConfigOperation {
        name: logger,
        operation,
        value,
    } in operations
    {
        if !known.contains_key(logger) {
            return Err(InvalidConfig(format!("Logger {logger:.255} does not exist!")).into());
        }
        let level = new_level(*operation, value.as_deref())?;
        if levels.insert(logger, level).is_some() {
            return Err(InvalidRequest("Error due to duplicate config keys".to_owned()).into());
        }
    }

    if !validate_only {
        for (logger, level) in levels {
            loggers.set(logger, level);
        }
    }
    Ok(())
}

/// Parses one operation on a logger. Returns the new level, or `None` if the operation deletes the
/// level.
fn new_level(operation: i8, value: Option<&str>) -> Result<Option<LevelFilter>, MetadataError> {
    if operation == DELETE {
        return Ok(None);
    }
    if operation != SET {
        return Err(InvalidRequest(
            "A log level can only be set or deleted.".to_owned(),
        ));
    }

    let level = match value.unwrap_or_default() {
        "OFF" => LevelFilter::OFF,
        "FATAL" | "ERROR" => LevelFilter::ERROR,
        "WARN" => LevelFilter::WARN,
        "INFO" => LevelFilter::INFO,
        "DEBUG" => LevelFilter::DEBUG,
        "TRACE" => LevelFilter::TRACE,
        other => {
            return Err(InvalidConfig(format!(
                "Unknown log level {other:.255}. Use OFF, FATAL, ERROR, WARN, INFO, DEBUG or \
                 TRACE."
            )));
        }
    };
    Ok(Some(level))
}

/// Returns this process's loggers, if `broker_id` names this process. With `--shard-direct`, a
/// process has one broker ID per thread.
fn loggers_of<'a>(shard: &'a Shard, broker_id: &str) -> Result<&'a dyn Loggers, MetadataError> {
    if !broker_id
        .parse()
        .is_ok_and(|id| shard.broker.has_broker_id(id))
    {
        return Err(InvalidRequest(format!(
            "Unexpected broker id `{broker_id:.255}`: each broker has only its own log levels."
        )));
    }
    let loggers = shard.process.loggers.as_deref();
    loggers.ok_or_else(|| InvalidRequest("An embedded broker has no log levels.".to_owned()))
}
