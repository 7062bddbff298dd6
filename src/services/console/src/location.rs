//! Builds and parses the console's URLs. All view state is in the query string, so every view can
//! be linked to.
//!
//! Pages build their links as a [`Location`], and read their request's parameters from one. The
//! fields of a submitted form are added as further parameters.
//!
//! A location never includes the *base path*, under which a reverse proxy serves the console. A
//! template renders it as a relative URL, such as `./topics`, which the browser resolves against
//! the document's `<base>`. Templates must therefore contain no absolute paths.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use tailwater_analytics_api::JobKind;

use crate::error::{ConsoleError, Result};

/// A path with its query or form parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) path: String,
    pub(crate) params: BTreeMap<String, String>,
}

impl Location {
    pub(crate) fn new(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            params: BTreeMap::new(),
        }
    }

    pub(crate) fn of_uri(uri: &axum::http::Uri) -> Self {
        Self::new(uri.path()).with_form(uri.query().unwrap_or_default().as_bytes())
    }

    pub(crate) fn topic(name: &str) -> Self {
        Self::new("/topic").with("name", name)
    }

    pub(crate) fn group(name: &str) -> Self {
        Self::new("/group").with("name", name)
    }

    pub(crate) fn subject(name: &str) -> Self {
        Self::new("/schema").with("subject", name)
    }

    pub(crate) fn broker(id: i32) -> Self {
        Self::new("/broker").with("id", id)
    }

    pub(crate) fn job(kind: JobKind, name: &str) -> Self {
        Self::new(&format!("/{kind}")).with("name", name)
    }

    pub(crate) fn messages(topic: &str) -> Self {
        Self::new("/messages").with("topic", topic)
    }

    /// Adds the parameters of a URL-encoded form.
    pub(crate) fn with_form(mut self, form: &[u8]) -> Self {
        self.params
            .extend(form_urlencoded::parse(form).into_owned());
        self
    }

    pub(crate) fn with(mut self, name: &str, value: impl fmt::Display) -> Self {
        self.params.insert(name.to_owned(), value.to_string());
        self
    }

    pub(crate) fn without(mut self, name: &str) -> Self {
        self.params.remove(name);
        self
    }

    /// Returns a parameter, or `None` if it is absent or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.params
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Returns the text of a form's field, or `None` if it is absent or empty. Browsers submit every
    /// line break as CR LF, which becomes LF again.
    pub(crate) fn text(&self, name: &str) -> Option<String> {
        self.get(name).map(|text| text.replace("\r\n", "\n"))
    }

    pub(crate) fn required(&self, name: &str) -> Result<&str> {
        self.get(name).ok_or_else(|| missing(name))
    }

    /// Parses an optional parameter as a number.
    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let parse = |text: &str| {
            let invalid = || format!("`{text}` is not a valid number for the field `{name}`.");
            text.trim()
                .parse()
                .map_err(|_| ConsoleError::Invalid(invalid()))
        };
        self.get(name).map(parse).transpose()
    }

    pub(crate) fn required_number<T: FromStr>(&self, name: &str) -> Result<T> {
        self.number(name)?.ok_or_else(|| missing(name))
    }

    /// Parses a time into Unix milliseconds: `2026-01-15T14:30` (UTC), RFC 3339, `-5m` or Unix
    /// milliseconds.
    pub(crate) fn time_ms(&self, name: &str) -> Result<i64> {
        let text = self.required(name)?.trim();
        parse_time_ms(text).ok_or_else(|| {
            ConsoleError::Invalid(format!(
                "`{text}` is not a time. Use a UTC time such as 2026-01-15T14:30, a relative one \
                 such as -5m, or Unix milliseconds."
            ))
        })
    }
}

/// Parses one of the forms that [`Location::time_ms`] accepts.
fn parse_time_ms(text: &str) -> Option<i64> {
    if let Some(ago) = text.strip_prefix('-') {
        let now = jiff::Timestamp::now().to_zoned_datetime(jiff::tz::TimeZone::UTC);
        let then = now.checked_sub(ago.parse::<jiff::Span>().ok()?).ok()?;
        return Some(then.timestamp().as_millisecond());
    }
    if let Ok(unix_ms) = text.parse() {
        return Some(unix_ms);
    }
    if text.contains('[') {
        // The parsers below would accept a time zone such as `[Europe/Berlin]`, but ignore it.
        let zoned = text.parse::<jiff::ZonedDateTime>().ok()?;
        return Some(zoned.timestamp().as_millisecond());
    }
    if let Ok(timestamp) = text.parse::<jiff::Timestamp>() {
        return Some(timestamp.as_millisecond());
    }

    // A time without an offset is in UTC.
    let civil_time = text.parse::<jiff::civil::DateTime>().ok()?;
    let timestamp = jiff::tz::Offset::UTC.to_timestamp(civil_time).ok()?;
    Some(timestamp.as_millisecond())
}

fn missing(name: &str) -> ConsoleError {
    ConsoleError::Invalid(format!("The field `{name}` is required."))
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)?;
        if self.params.is_empty() {
            return Ok(());
        }
        let mut query = form_urlencoded::Serializer::new(String::new());
        write!(f, "?{}", query.extend_pairs(&self.params).finish())
    }
}

impl maud::ToHtml for Location {
    fn append_html_to(&self, output: &mut maud::Output) {
        output.push(format_args!(".{self}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_survives_a_link() {
        let link = Location::group("../a b&c=\"é\"#");
        assert_eq!(Location::of_uri(&link.to_string().parse().unwrap()), link);
    }

    #[test]
    fn parses_absolute_and_relative_times() {
        let time = |text: &str| Location::new("/").with("at", text).time_ms("at").ok();
        for text in [
            "1970-01-01T00:01",
            "1970-01-01 00:01:00",
            "1970-01-01T01:01+01:00",
            "60000",
        ] {
            assert_eq!(time(text), Some(60_000), "{text}");
        }
        assert!(time("-2d").unwrap() < time("-5m").unwrap());
        assert_eq!(time("soon"), None);
    }
}
