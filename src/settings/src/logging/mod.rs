//! Sets up logging for the broker and for the process that runs its services, such as the console.
//! Each event becomes one line on standard error, even if its fields contain line breaks.
//!
//! [`start`] installs one `tracing` layer, `EventRouter`. That layer drops the events below the
//! current [`Levels`], and limits the rate of the events that report state changes (see
//! [`STATE_TARGET`]). It writes each remaining event both to standard error and to [`RecentLines`],
//! an in-memory buffer for diagnostics.

mod levels;
mod recent;
mod summary;

use std::io::IsTerminal as _;
use std::sync::Arc;

use tailwater_terminal::{IS_OPTIMIZED, UNOPTIMIZED, is_color_allowed, one_line};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::SetGlobalDefaultError;
use tracing::{Event, Level, Metadata};
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::{Layer, Registry};

pub use levels::Levels;
pub use recent::RecentLines;
use summary::Summarizer;

use crate::{Settings, SettingsError, Warning, keyword};

/// The log target of the event that lists the broker's counters. It is the only multi-line event,
/// and contains no untrusted text.
pub const COUNTERS_TARGET: &str = "tailwater::counters";

/// The log target of changes to topics, partitions, groups and transactions, as in
/// `tailwater_coordinator::state_log`.
pub const STATE_TARGET: &str = "tailwater::state";

/// The log filter if `log-level` is not set. It includes state changes, a cluster's elections and
/// fencings, and the console's sign-ins and changes.
const LOG_DEFAULT: &str = "warn,tailwater::counters=info,tailwater::state=info,\
                           tailwater_cluster=info,tailwater_console=info";

/// The handles to the log of this process.
#[derive(Debug, Clone)]
pub struct Log {
    /// The levels, which can be changed at run time.
    pub levels: Arc<Levels>,
    /// The end of the log, as text.
    pub recent: Arc<RecentLines>,
}

/// The format of log events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum LogFormat {
    /// One line of text for each event.
    Text,
    /// One JSON object for each event, with the event's fields at the top level.
    Json,
}

/// The settings of the log, which a broker passes on to its services process.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct LogConfig {
    /// The format of events.
    pub format: LogFormat,
    filter: String,
    is_color_allowed: bool,
}

/// The reason why logging cannot start.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The filter names an unknown level.
    #[error("`{0}` is not a level: expected off, error, warn, info, debug or trace")]
    UnknownLevel(String),
    /// The process already has a log.
    #[error(transparent)]
    AlreadyStarted(#[from] SetGlobalDefaultError),
}

impl LogConfig {
    /// Reads `log-format` and `log-level`.
    ///
    /// # Errors
    /// A value is invalid.
    pub fn of(settings: &Settings) -> Result<Self, SettingsError> {
        let choices = [("text", LogFormat::Text), ("json", LogFormat::Json)];
        let format = settings.parse("log-format", |text| keyword(text, &choices))?;
        let filter = settings.parse("log-level", |text| {
            parse_filter(text).map(|_| text.to_owned())
        })?;
        Ok(Self {
            format: format.unwrap_or(LogFormat::Text),
            filter: filter.unwrap_or_else(|| LOG_DEFAULT.to_owned()),
            is_color_allowed: is_color_allowed(),
        })
    }
}

/// Parses `log-level`, such as `info,tailwater_storage=debug`.
///
/// The parser of [`Targets`] is not used. It would take a mistyped level such as `inof` for the
/// name of a logger, and turn all other loggers off.
fn parse_filter(text: &str) -> Result<Targets, LogError> {
    let level = |text: &str| {
        text.parse::<LevelFilter>()
            .map_err(|_| LogError::UnknownLevel(text.to_owned()))
    };
    let mut targets = Targets::new().with_default(LevelFilter::WARN);
    for directive in text.split_terminator(',').map(str::trim) {
        targets = match directive.split_once('=') {
            Some((logger, text)) => targets.with_target(logger, level(text)?),
            None => targets.with_default(level(directive)?),
        };
    }
    Ok(targets)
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

/// Starts logging, in colour only on a terminal.
///
/// # Errors
/// The process already has a log.
pub fn start(config: &LogConfig) -> Result<Log, LogError> {
    let log = Log {
        levels: Arc::new(Levels::new(parse_filter(&config.filter)?)),
        recent: Arc::default(),
    };

    // The counters have their own output, because theirs is the only event whose line breaks are
    // kept.
    let has_colour = config.is_color_allowed && std::io::stderr().is_terminal();
    let stderr = || fmt::layer().with_writer(std::io::stderr);
    let json = || stderr().json().flatten_event(true).boxed();
    let (events, counters) = match config.format {
        LogFormat::Json => (json(), json()),
        LogFormat::Text => (
            escaped_text(std::io::stderr, has_colour),
            stderr().with_ansi(has_colour).boxed(),
        ),
    };

    install(tracing_subscriber::registry().with(EventRouter {
        levels: Arc::clone(&log.levels),
        summarizer: Arc::default(),
        events,
        counters,
        recent: escaped_text(Arc::clone(&log.recent), false),
    }))?;
    Ok(log)
}

type Output = Box<dyn Layer<Registry> + Send + Sync>;

/// Returns an output that writes each event as one line of text.
fn escaped_text(
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    has_colour: bool,
) -> Output {
    let fields = debug_fn(|out, field, value| {
        let value = one_line(&format!("{value:?}"));
        match field.name() {
            "message" => out.write_str(&value),
            name => write!(out, "{name}={value}"),
        }
    });
    let layer = fmt::layer().with_writer(writer).with_ansi(has_colour);
    layer.fmt_fields(fields.delimited(" ")).boxed()
}

/// The layer that filters events and passes them to their outputs. It disables spans, which only
/// libraries use.
struct EventRouter {
    levels: Arc<Levels>,
    summarizer: Arc<Summarizer>,
    events: Output,
    counters: Output,
    recent: Output,
}

impl Layer<Registry> for EventRouter {
    // `tracing` caches the result for each call site, so a disabled event takes no lock.
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, Registry>) -> bool {
        !metadata.is_span() && self.levels.enables(metadata.target(), *metadata.level())
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.levels.most_verbose())
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, Registry>) {
        // Limit the rate of state changes, unless the user has asked for all of them with `debug`.
        let target = event.metadata().target();
        if target == STATE_TARGET
            && !self.levels.enables(STATE_TARGET, Level::DEBUG)
            && !self.summarizer.admit(event)
        {
            return;
        }

        let output = match target {
            COUNTERS_TARGET => &self.counters,
            _ => &self.events,
        };
        self.recent.on_event(event, context.clone());
        output.on_event(event, context);
    }
}

/// Sets the process's subscriber. Unlike `SubscriberInitExt::init`, this does not forward the
/// records of the `log` crate. The TLS library logs through that crate, so a hostile peer could
/// otherwise flood the log.
fn install(subscriber: impl tracing::Subscriber + Send + Sync) -> Result<(), LogError> {
    Ok(tracing::subscriber::set_global_default(subscriber)?)
}
