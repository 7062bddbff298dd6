//! The log of the broker and of the services: one line on standard error for each event, whatever its fields contain.

use std::io::IsTerminal as _;

use tailwater_terminal::{IS_OPTIMIZED, UNOPTIMIZED, one_line};
use tracing_subscriber::Layer as _;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::filter::{FilterExt as _, Targets, filter_fn};
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::layer::SubscriberExt as _;

use crate::{Settings, Warning, words};

/// The log target of the event that lists the broker's counters. It is the only multi-line event, and contains no
/// untrusted text.
pub const COUNTERS_TARGET: &str = "tailwater::counters";

/// The log filter if `TAILWATER_LOG` is not set. It includes a cluster's elections and fencings, and the console's
/// sign-ins and changes.
const LOG_DEFAULT: &str =
    "warn,tailwater::counters=info,tailwater_cluster=info,tailwater_console=info";

/// The Raft library's log target, which is off unless the filter names it. It would log every failed heartbeat, 20 times
/// a second for each stopped broker. Its fatal errors are reported by the broker.
const RAFT_TARGET: &str = "openraft";

/// The format of log events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum LogFormat {
    /// One line of text for each event.
    Text,
    /// One JSON object for each event, with the event's fields at the top level.
    Json,
}

impl LogFormat {
    /// Parses `log-format`. The error is a message for the user.
    pub fn of(settings: &Settings) -> Result<Self, String> {
        let choices = [("text", Self::Text), ("json", Self::Json)];
        let format = settings.parse("log-format", |text| words(text, &choices));
        Ok(format?.unwrap_or(Self::Text))
    }
}

/// Logs the warnings about the configuration.
pub fn log_warnings(settings: &Settings) {
    for Warning { key, reason } in settings.warnings() {
        tracing::warn!(key, %reason, "configuration warning");
    }
}

/// Logs a warning if this binary is not optimized.
pub fn log_build() {
    if !IS_OPTIMIZED {
        tracing::warn!("{UNOPTIMIZED}");
    }
}

/// Starts logging, in colour only on a terminal, at the levels of `TAILWATER_LOG`.
///
/// # Errors
/// `TAILWATER_LOG` is invalid.
pub fn start(format: LogFormat) -> Result<(), String> {
    let text = std::env::var("TAILWATER_LOG").unwrap_or_else(|_| LOG_DEFAULT.to_owned());
    let mut levels: Targets = text
        .parse()
        .map_err(|error| format!("invalid log filter `{text}` in `TAILWATER_LOG`: {error}"))?;
    if !levels.iter().any(|(target, _)| target == RAFT_TARGET) {
        levels = levels.with_target(RAFT_TARGET, tracing::level_filters::LevelFilter::OFF);
    }
    if format == LogFormat::Json {
        let events = tracing_subscriber::fmt::layer().json().flatten_event(true);
        let events = events.with_writer(std::io::stderr).with_filter(levels);
        return install(tracing_subscriber::registry().with(events));
    }
    let has_colour = std::io::stderr().is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|no| no.is_empty());
    let escaped_fields = debug_fn(|out, field, value| {
        let value = one_line(&format!("{value:?}"));
        match field.name() {
            "message" => out.write_str(&value),
            name => write!(out, "{name}={value}"),
        }
    });
    let is_counters = filter_fn(|event| event.target() == COUNTERS_TARGET);
    let is_other = filter_fn(|event| event.target() != COUNTERS_TARGET);
    let events = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(has_colour)
        .fmt_fields(escaped_fields.delimited(" "))
        .with_filter(levels.clone().and(is_other));
    let counters = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(has_colour)
        .with_filter(levels.and(is_counters));
    install(tracing_subscriber::registry().with(events).with(counters))
}

/// Sets the process's subscriber. Unlike `SubscriberInitExt::init`, it never forwards the records of the `log` crate, with
/// which a peer could make the TLS library flood the log.
fn install(subscriber: impl tracing::Subscriber + Send + Sync) -> Result<(), String> {
    tracing::subscriber::set_global_default(subscriber).map_err(|error| error.to_string())
}
