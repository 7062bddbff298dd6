//! Generates record values from a template, for `tailwater produce --template` and for pipelines
//! with a generator as their source.
//!
//! [`ValueTemplate::parse`] splits the text into literals and placeholders once, and
//! [`ValueTemplate::render`] fills them in for each record. For example, `order-{{i}}
//! {{choice:new:paid}}` may give `order-7 paid`.

use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::tz::TimeZone;
use tailwater_security::random_bytes;

/// A piece of a template: literal text or a placeholder.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Literal(String),
    /// A sequence number, starting at 0.
    Number,
    Uuid,
    /// Unix time in milliseconds.
    Timestamp,
    /// The current time in RFC 3339 format.
    Time,
    /// The current time in UTC, in this `strftime` format.
    FormattedTime(String),
    /// A random integer in this inclusive range.
    Random(i64, i64),
    /// A random choice from these strings.
    Choice(Vec<String>),
}

/// An invalid placeholder. Each variant has the placeholder's text without its braces.
#[derive(Debug, thiserror::Error)]
pub enum TemplateError {
    /// The closing braces are missing.
    #[error("`{{{{{0}` does not end with `}}}}`")]
    Unterminated(String),
    /// The format of `now` has no `%`.
    #[error("invalid placeholder `{0}`: expected a strftime format, such as now:%Y-%m-%d")]
    NoTimeFormat(String),
    /// The format of `now` cannot be applied.
    #[error("invalid placeholder `{0}`: {1}")]
    InvalidTimeFormat(String, jiff::Error),
    /// The limits of `random` are not numbers in ascending order.
    #[error("invalid placeholder `{0}`: expected random:MIN:MAX with MIN <= MAX")]
    InvalidRange(String),
    /// No placeholder has this name.
    #[error(
        "unknown placeholder `{{{{{0}}}}}`: supported are i, uuid, timestamp, time, now:%Y-%m-%d, \
         random:1:9 and choice:a:b"
    )]
    Unknown(String),
}

/// A parsed template.
#[derive(Debug, Clone)]
pub struct ValueTemplate {
    parts: Vec<Part>,
}

impl ValueTemplate {
    /// Parses text with placeholders such as `{{i}}`.
    ///
    /// # Errors
    /// A placeholder is invalid.
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((literal, after)) = rest.split_once("{{") {
            parts.push(Part::Literal(literal.to_owned()));
            let (inside, behind) = after
                .split_once("}}")
                .ok_or_else(|| TemplateError::Unterminated(after.to_owned()))?;
            parts.push(part(inside.trim())?);
            rest = behind;
        }
        parts.push(Part::Literal(rest.to_owned()));
        Ok(Self { parts })
    }

    /// Returns the value with this sequence number.
    #[must_use]
    pub fn render(&self, number: u64) -> String {
        let mut text = String::new();
        for part in &self.parts {
            match part {
                Part::Literal(literal) => text.push_str(literal),
                Part::Number => text.push_str(&number.to_string()),
                Part::Uuid => text.push_str(
                    &uuid::Builder::from_random_bytes(random_bytes())
                        .into_uuid()
                        .to_string(),
                ),
                Part::Timestamp => text.push_str(&Timestamp::now().as_millisecond().to_string()),
                Part::Time => text.push_str(&format!("{:.3}", Timestamp::now())),
                Part::FormattedTime(format) => {
                    text.push_str(&format_now(format).expect("`parse` tried the format"))
                }
                Part::Random(least, most) => {
                    let span = i128::from(*most) - i128::from(*least) + 1;
                    let number = i128::from(*least) + i128::from(random()) % span;
                    text.push_str(&number.to_string());
                }
                Part::Choice(choices) => {
                    let index = random() % choices.len() as u64;
                    text.push_str(usize::try_from(index).map_or("", |index| &choices[index]));
                }
            }
        }

        text
    }
}

fn format_now(format: &str) -> Result<String, jiff::Error> {
    strtime::format(format, &Timestamp::now().to_zoned_datetime(TimeZone::UTC))
}

fn random() -> u64 {
    u64::from_ne_bytes(random_bytes())
}

/// Parses the text between `{{` and `}}`.
fn part(text: &str) -> Result<Part, TemplateError> {
    let words: Vec<&str> = text.split(':').collect();
    Ok(match words.as_slice() {
        ["i"] => Part::Number,
        ["uuid"] => Part::Uuid,
        ["timestamp"] => Part::Timestamp,
        ["time" | "now"] => Part::Time,
        ["now", format @ ..] => {
            let format = format.join(":");
            if !format.contains('%') {
                return Err(TemplateError::NoTimeFormat(text.to_owned()));
            }
            format_now(&format)
                .map_err(|error| TemplateError::InvalidTimeFormat(text.to_owned(), error))?;
            Part::FormattedTime(format)
        }
        ["random", least, most] => match (least.parse(), most.parse()) {
            (Ok(least), Ok(most)) if least <= most => Part::Random(least, most),
            _ => return Err(TemplateError::InvalidRange(text.to_owned())),
        },
        ["choice", choices @ ..] if !choices.is_empty() => {
            Part::Choice(choices.iter().map(|choice| (*choice).to_owned()).collect())
        }
        _ => return Err(TemplateError::Unknown(text.to_owned())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_placeholders_are_expanded() {
        let text = r#"{"id":"{{uuid}}","n":{{i}},"at":{{timestamp}},"x":{{random:1:9}},"c":"{{choice:a:b}}"}"#;
        let template = ValueTemplate::parse(text).unwrap();
        let mut ids = Vec::new();
        for n in 0..100 {
            let value: serde_json::Value = serde_json::from_str(&template.render(n)).unwrap();
            assert_eq!(value["n"], n);
            assert!((1..=9).contains(&value["x"].as_i64().unwrap()));
            assert!(["a", "b"].contains(&value["c"].as_str().unwrap()));
            ids.push(value["id"].to_string());
        }
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), 100);
        for invalid in ["{{", "{{nothing}}", "{{random:9:1}}", "{{choice}}"] {
            assert!(ValueTemplate::parse(invalid).is_err(), "{invalid}");
        }
    }
}
