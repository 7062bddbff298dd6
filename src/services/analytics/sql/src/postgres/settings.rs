//! The settings of a PostgreSQL session: `SET`, `RESET` and `SHOW`.
//!
//! Only `skip_invalid` and `statement_timeout` can change, and they apply to the session's later
//! queries. The other settings exist because drivers read or set them, and have fixed values.

use std::collections::BTreeMap;
use std::time::Duration;

use pgwire::messages::startup::ParameterStatus;

use super::SERVER_VERSION;
use super::socket::MessageSocket;
use crate::catalog::SCHEMA;
use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::query::QueryOptions;

/// The settings that cannot be changed. Drivers set many of them when they connect, so an attempt
/// is not an error.
const FIXED: [(&str, &str); 19] = [
    ("application_name", ""),
    ("client_encoding", "UTF8"),
    ("client_min_messages", "notice"),
    ("DateStyle", "ISO, MDY"),
    ("default_table_access_method", "heap"),
    ("extra_float_digits", "3"),
    ("integer_datetimes", "on"),
    ("IntervalStyle", "postgres"),
    ("jit", "off"),
    ("max_identifier_length", "249"),
    ("max_index_keys", "32"),
    ("search_path", SCHEMA),
    ("server_encoding", "UTF8"),
    ("server_version", SERVER_VERSION),
    ("server_version_num", "160006"),
    ("standard_conforming_strings", "on"),
    ("TimeZone", "UTC"),
    ("transaction_isolation", "read committed"),
    ("transaction_read_only", "on"),
];

/// The settings that can be changed: `skip_invalid` and `statement_timeout`.
#[derive(Default)]
pub(crate) struct Settings {
    pub(super) options: QueryOptions,
    /// The values after startup, which `RESET` restores.
    initial: QueryOptions,
}

impl Settings {
    /// Applies the startup parameter `options`, which has the form `-c name=value ...`.
    pub(super) fn new(startup: &BTreeMap<String, String>) -> QueryResult<Self> {
        let mut settings = Self::default();
        let options = startup.get("options").map_or("", String::as_str);
        for word in options.split_whitespace() {
            let assignment = word.trim_start_matches("-c").trim_start_matches("--");
            if let Some((name, value)) = assignment.split_once('=') {
                settings.set(name, Some(value))?;
            }
        }
        settings.initial = settings.options;
        Ok(settings)
    }

    /// Sends the fixed settings to the client, which expects them after authentication.
    pub(super) fn report(&self, socket: &mut MessageSocket) -> QueryResult<()> {
        for (name, value) in FIXED {
            socket.queue(ParameterStatus::new(name.to_owned(), value.to_owned()))?;
        }
        Ok(())
    }

    /// Returns a setting that is the same in all sessions, for the function `current_setting`.
    pub(crate) fn get_fixed(name: &str) -> QueryResult<&'static str> {
        match name {
            "skip_invalid" | "statement_timeout" => {
                Err(ErrorKind::Unsupported.error(format!("use SET and SHOW for {name}")))
            }
            _ => fixed_value(name),
        }
    }

    pub(crate) fn get(&self, name: &str) -> QueryResult<String> {
        match name {
            "skip_invalid" if self.options.skips_invalid => Ok("on".to_owned()),
            "skip_invalid" => Ok("off".to_owned()),
            "statement_timeout" => Ok(format!(
                "{}ms",
                self.options.timeout.unwrap_or_default().as_millis()
            )),
            _ => fixed_value(name).map(str::to_owned),
        }
    }

    /// Changes a setting, or resets it if `value` is `None`. The name `all` resets every setting.
    /// An attempt to give a fixed setting another value has no effect, and returns a warning for
    /// the client.
    pub(super) fn set(&mut self, name: &str, value: Option<&str>) -> QueryResult<Option<String>> {
        let invalid =
            |value| ErrorKind::InvalidValue.error(format!("invalid value for {name}: {value}"));
        match (name, value) {
            ("all", None) => self.options = self.initial,
            ("skip_invalid", None) => self.options.skips_invalid = self.initial.skips_invalid,
            ("skip_invalid", Some("on" | "true" | "1")) => self.options.skips_invalid = true,
            ("skip_invalid", Some("off" | "false" | "0")) => self.options.skips_invalid = false,
            ("skip_invalid", Some(value)) => return Err(invalid(value)),
            ("statement_timeout", None) => self.options.timeout = self.initial.timeout,
            ("statement_timeout", Some(value)) => {
                let timeout = parse_duration(value).ok_or_else(|| invalid(value))?;
                self.options.timeout = (!timeout.is_zero()).then_some(timeout);
            }
            // Drivers set these two when they connect. Ignore them without a warning.
            ("application_name" | "extra_float_digits", _) => {}
            _ => {
                let fixed = fixed_value(name)?;
                if let Some(value) = value
                    && !value.eq_ignore_ascii_case(fixed)
                {
                    return Ok(Some(format!("{name} is always {fixed}")));
                }
            }
        }
        Ok(None)
    }
}

fn fixed_value(name: &str) -> Result<&'static str, QueryError> {
    let found = FIXED
        .into_iter()
        .find(|(fixed, _)| fixed.eq_ignore_ascii_case(name));
    found.map(|(_, value)| value).ok_or_else(|| {
        ErrorKind::InvalidQuery.error(format!("unrecognized configuration parameter \"{name}\""))
    })
}

/// Parses a whole number with the unit `ms` (the default), `s`, `min` or `h`.
fn parse_duration(text: &str) -> Option<Duration> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit_ms = match &text[number.len()..] {
        "" | "ms" => 1,
        "s" => 1000,
        "min" => 60_000,
        "h" => 3_600_000,
        _ => return None,
    };
    Some(Duration::from_millis(
        number.trim().parse::<u64>().ok()?.checked_mul(unit_ms)?,
    ))
}
