//! Connects a broker to the commands that diagnose it from outside. Startup sets up three things:
//!
//! - [`advertise`] lets a command find the broker's admin HTTP API through the Kafka protocol.
//! - [`collector`] provides the data that `tailwater bundle` downloads from that API.
//! - [`ProcessLoggers`] lets Kafka clients read and change the log levels (KIP-412).
//!
//! Log levels change through the Kafka protocol because it has ACLs and the audit log, and the
//! admin API can then stay read-only. The broker does not know where its standard error goes, so a
//! bundle's log comes from a copy in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::json;
use tailwater_admin::{Admin, Diagnostics, NodeDescription};
use tailwater_client::AdminListener;
use tailwater_security::random_bytes;
use tailwater_server::{Loggers, ServerConfig};
use tailwater_settings::Settings;
use tailwater_settings::logging::{Levels, RecentLines, STATE_TARGET};
use tracing::level_filters::LevelFilter;
use uuid::Uuid;

use crate::doctor::CheckInputs;

/// Makes the server that will be started with `config` report the address of `admin` to Kafka
/// clients, as the read-only broker configuration `admin.listener`.
///
/// A loopback or translated address can lead a client to another broker's admin API. The server and
/// the admin API therefore both report the same random instance ID, which the client compares.
pub(crate) fn advertise(
    admin: &Admin,
    uses_tls: bool,
    diagnostics: Option<Diagnostics>,
    config: &mut ServerConfig,
) {
    let instance = Uuid::from_bytes(random_bytes());
    config.process.admin = Some(AdminListener {
        bound: admin.addr(),
        uses_tls,
        instance,
    });
    admin.status().set_node(NodeDescription {
        node_id: config.node_id,
        instance: instance.to_string(),
        diagnostics,
    });
}

/// Returns the callback that collects this node's part of a diagnostics bundle: its recent log
/// lines, its configuration without secrets, and the results of the host checks.
pub(crate) fn collector(
    settings: &Settings,
    config: &ServerConfig,
    log: Arc<RecentLines>,
) -> Diagnostics {
    let configuration = settings.redacted();
    let inputs = CheckInputs::of(config, settings);
    Box::new(
        move || json!({"log": log.to_vec(), "configuration": configuration, "doctor": inputs.check_host()}),
    )
}

/// The adapter through which the server reads and changes this process's log levels.
#[derive(Debug)]
pub(crate) struct ProcessLoggers(pub(crate) Arc<Levels>);

impl Loggers for ProcessLoggers {
    fn list(&self) -> BTreeMap<String, LevelFilter> {
        self.0.list()
    }

    fn set(&self, logger: &str, level: Option<LevelFilter>) {
        // Log before the change, because the new level may silence this event.
        let to = level.map_or("default".to_owned(), |level| level.to_string());
        tracing::info!(target: STATE_TARGET, logger, to, "log level changed");
        self.0.set(logger, level);
    }
}
