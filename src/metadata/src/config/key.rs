//! Defines a configuration key, and validates its values. The key tables import everything in this
//! module.
//!
//! [`Key::parse`] checks a value against the key's type and constraint. It returns the *canonical
//! form*, one spelling for each value: `" TRUE"` becomes `"true"`, and `"+05"` becomes `"5"`. Only
//! canonical values are stored.

pub(super) use super::ConfigType;
use super::access;
use super::double::canonical_double;
use crate::MetadataError;

pub(super) const BOOLEAN: ConfigType = ConfigType::Boolean;
pub(super) const STRING: ConfigType = ConfigType::String;
pub(super) const INT: ConfigType = ConfigType::Int;
pub(super) const SHORT: ConfigType = ConfigType::Short;
pub(super) const LONG: ConfigType = ConfigType::Long;
pub(super) const DOUBLE: ConfigType = ConfigType::Double;
pub(super) const LIST: ConfigType = ConfigType::List;
pub(super) const CLASS: ConfigType = ConfigType::Class;
pub(super) const PASSWORD: ConfigType = ConfigType::Password;

/// Accepts every value of the key's type.
pub(super) const ANY: Check = Check::Any;

/// Placeholder stored instead of a password, because the code that reads the parsed settings never
/// needs the real value.
const HIDDEN: &str = "[hidden]";

/// The longest value that can be stored in metadata, as in Kafka. Static values have no limit.
const VALUE_BYTES_MAX: usize = i16::MAX as usize;

/// The keys that limit batch size: the topic key and its broker default.
const BATCH_SIZES: [&str; 2] = ["max.message.bytes", "message.max.bytes"];

/// The definition of a configuration key.
#[derive(Clone, Copy)]
pub(super) struct Key {
    pub(super) name: &'static str,
    pub(super) kind: ConfigType,
    /// The default value; `None` means null.
    pub(super) default: Option<&'static str>,
    /// The constraint on values.
    pub(super) check: Check,
    /// Whether the key is implemented.
    pub(super) effect: Effect,
    /// The description that DescribeConfigs returns.
    pub(super) doc: &'static str,
}

/// A constraint on a key's values.
#[derive(Clone, Copy)]
pub(super) enum Check {
    /// Any value of the type.
    Any,
    /// A number from `min` to `max`, inclusive.
    Range { min: i64, max: i64 },
    /// A number from `min` to `max`, inclusive, or equal to `or`.
    RangeOr { min: i64, max: i64, or: i64 },
    /// A number from 0 to 1.
    Ratio,
    /// One of these strings.
    OneOf(&'static [&'static str]),
    /// One of these strings, ignoring case.
    OneOfAnyCase(&'static [&'static str]),
    /// A list of these strings.
    ListOf(&'static [&'static str]),
    /// `*`, or replicas as PARTITION:BROKER.
    Replicas,
    /// Semicolon-separated principals, each TYPE:NAME.
    Principals,
    /// Semicolon-separated roles, each NAME=PRINCIPAL,PRINCIPAL.
    Roles,
}

/// Accepts numbers of at least `min`.
pub(super) const fn at_least(min: i64) -> Check {
    between(min, i64::MAX)
}

/// Accepts numbers from `min` to `max`, inclusive.
pub(super) const fn between(min: i64, max: i64) -> Check {
    Check::Range { min, max }
}

/// The degree to which Tailwater implements a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// The key is implemented.
    Works,
    /// The key has no client-visible effect. Any valid value is stored and reported.
    Nothing,
    /// Only the default is accepted, because any other value would promise behaviour that is not
    /// implemented.
    OnlyDefault,
}

impl Key {
    /// Defines an implemented key.
    pub(super) const fn works(
        name: &'static str,
        kind: ConfigType,
        default: &'static str,
        check: Check,
        doc: &'static str,
    ) -> Self {
        let default = Some(default);
        let effect = Effect::Works;
        Self {
            name,
            kind,
            default,
            check,
            effect,
            doc,
        }
    }

    /// Defines an implemented key whose default is null.
    pub(super) const fn works_null(
        name: &'static str,
        kind: ConfigType,
        check: Check,
        doc: &'static str,
    ) -> Self {
        let mut key = Self::works(name, kind, "", check, doc);
        key.default = None;
        key
    }

    /// Defines a key that has no effect; `why` gives the reason.
    pub(super) const fn no_effect(
        name: &'static str,
        kind: ConfigType,
        default: &'static str,
        check: Check,
        why: &'static str,
    ) -> Self {
        let mut key = Self::works(name, kind, default, check, why);
        key.effect = Effect::Nothing;
        key
    }

    /// Defines a key that accepts only its default; `why` gives the reason.
    pub(super) const fn only_default(
        name: &'static str,
        kind: ConfigType,
        default: &'static str,
        check: Check,
        why: &'static str,
    ) -> Self {
        let mut key = Self::works(name, kind, default, check, why);
        key.effect = Effect::OnlyDefault;
        key
    }

    /// Defines a key that must stay null; `why` gives the reason.
    pub(super) const fn only_default_null(
        name: &'static str,
        kind: ConfigType,
        check: Check,
        why: &'static str,
    ) -> Self {
        let mut key = Self::only_default(name, kind, "", check, why);
        key.default = None;
        key
    }

    /// Validates a value and returns its canonical form.
    ///
    /// # Errors
    /// `InvalidConfig`, with Kafka's message for an invalid value and Tailwater's own for an
    /// unsupported one.
    pub(super) fn parse(&self, raw: &str) -> Result<String, MetadataError> {
        let text = raw.trim();
        let value = match self.kind {
            ConfigType::Boolean => self.parse_boolean(text, raw)?,
            ConfigType::Int | ConfigType::Short | ConfigType::Long => {
                self.parse_number(text, raw)?
            }
            ConfigType::Double => self.parse_double(text, raw)?,
            ConfigType::List => self.parse_list(text)?,
            ConfigType::String | ConfigType::Class => self.parse_word(text)?,
            ConfigType::Password => HIDDEN.to_owned(),
        };

        // For a key that must stay null, an empty value counts as null.
        if self.effect == Effect::OnlyDefault && value != self.default.unwrap_or_default() {
            let supported = match self.default {
                None | Some("") => "none",
                Some(default) => default,
            };
            return Err(MetadataError::InvalidConfig(format!(
                "Invalid value {value} for configuration {}: this broker supports only \
                 {supported}. {}",
                self.name, self.doc
            )));
        }
        Ok(value)
    }

    /// Parses a value that will be stored in metadata.
    ///
    /// # Errors
    /// As [`Key::parse`], or `InvalidConfig` if the value is too long.
    pub(super) fn parse_stored(&self, raw: &str) -> Result<String, MetadataError> {
        if raw.trim().len() > VALUE_BYTES_MAX {
            return Err(MetadataError::InvalidConfig(format!(
                "The configuration value cannot be added because it exceeds the maximum value \
                 size of {VALUE_BYTES_MAX} bytes."
            )));
        }
        self.parse(raw)
    }

    /// Returns whether a parsed value is a batch size limit above `batch_bytes_max`.
    pub(super) fn exceeds_batch_limit(&self, value: &str, batch_bytes_max: i32) -> bool {
        BATCH_SIZES.contains(&self.name)
            && value
                .parse::<i32>()
                .is_ok_and(|bytes| bytes > batch_bytes_max)
    }

    /// Returns Kafka's error for an invalid value of this key.
    pub(super) fn invalid(&self, value: &str, why: impl std::fmt::Display) -> MetadataError {
        MetadataError::InvalidConfig(format!(
            "Invalid value {value} for configuration {}: {why}",
            self.name
        ))
    }

    fn parse_boolean(&self, text: &str, raw: &str) -> Result<String, MetadataError> {
        if text.eq_ignore_ascii_case("true") {
            Ok("true".to_owned())
        } else if text.eq_ignore_ascii_case("false") {
            Ok("false".to_owned())
        } else {
            Err(self.invalid(raw, "Expected value to be either true or false"))
        }
    }

    fn parse_number(&self, text: &str, raw: &str) -> Result<String, MetadataError> {
        let (word, parsed) = match self.kind {
            ConfigType::Int => ("INT", text.parse::<i32>().map(i64::from)),
            ConfigType::Short => ("SHORT", text.parse::<i16>().map(i64::from)),
            _ => ("LONG", text.parse::<i64>()),
        };
        let Ok(number) = parsed else {
            return Err(self.invalid(raw, format!("Not a number of type {word}")));
        };

        match self.check {
            Check::Range { min, .. } if number < min => {
                Err(self.invalid(&number.to_string(), format!("Value must be at least {min}")))
            }
            Check::Range { max, .. } if number > max => Err(self.invalid(
                &number.to_string(),
                format!("Value must be no more than {max}"),
            )),
            Check::RangeOr { min, max, or } if !(min..=max).contains(&number) && number != or => {
                Err(self.invalid(
                    &number.to_string(),
                    format!("Value must be between {min} and {max} or equal to {or}"),
                ))
            }
            _ => Ok(number.to_string()),
        }
    }

    fn parse_double(&self, text: &str, raw: &str) -> Result<String, MetadataError> {
        // Java allows a type suffix, as in 0.5d.
        let digits = text.strip_suffix(['d', 'D', 'f', 'F']).unwrap_or(text);
        let Ok(number) = digits.parse::<f64>() else {
            return Err(self.invalid(raw, "Not a number of type DOUBLE"));
        };

        let shown = canonical_double(number);
        if !matches!(self.check, Check::Ratio) {
            return Ok(shown);
        }
        if number.is_nan() || number < 0.0 {
            return Err(self.invalid(&shown, "Value must be at least 0"));
        }
        if number > 1.0 {
            return Err(self.invalid(&shown, "Value must be no more than 1"));
        }
        Ok(shown)
    }

    fn parse_list(&self, text: &str) -> Result<String, MetadataError> {
        let mut words: Vec<&str> = if text.is_empty() {
            Vec::new()
        } else {
            text.split(',').map(str::trim).collect()
        };

        match self.check {
            Check::ListOf(allowed) => {
                if let Some(word) = words.iter().find(|word| !allowed.contains(word)) {
                    let why = format!("String must be one of: {}", allowed.join(", "));
                    return Err(self.invalid(word, &why));
                }
                // Kafka removes duplicates from a list.
                let mut seen = std::collections::BTreeSet::new();
                words.retain(|word| seen.insert(*word));
            }
            Check::Replicas if words != ["*"] && !words.iter().all(|word| is_replica(word)) => {
                let why = format!(
                    "{} must be the literal '*' or a list of replicas in the following format: \
                     [partitionId]:[brokerId],[partitionId]:[brokerId],...",
                    self.name
                );
                return Err(self.invalid(&format!("[{}]", words.join(", ")), &why));
            }
            _ => {}
        }
        Ok(words.join(","))
    }

    /// Validates a string or class name. A value from a fixed set is returned in the spelling of
    /// that set.
    fn parse_word(&self, text: &str) -> Result<String, MetadataError> {
        let (allowed, found) = match self.check {
            Check::OneOf(allowed) => (allowed, allowed.iter().find(|word| **word == text)),
            Check::OneOfAnyCase(allowed) => {
                let same = |word: &&&str| word.eq_ignore_ascii_case(text);
                (allowed, allowed.iter().find(same))
            }
            Check::Principals => {
                access::principals(text).map_err(|why| self.invalid(text, why))?;
                return Ok(text.to_owned());
            }
            Check::Roles => {
                access::roles(text).map_err(|why| self.invalid(text, why))?;
                return Ok(text.to_owned());
            }
            _ => return Ok(text.to_owned()),
        };
        if let Some(word) = found {
            return Ok((*word).to_owned());
        }

        let names: Vec<_> = allowed
            .iter()
            .copied()
            .filter(|name| !name.is_empty())
            .collect();
        let why = format!("String must be one of: {}", names.join(", "));
        Err(self.invalid(text, &why))
    }
}

/// Returns whether `word` has the form PARTITION:BROKER.
fn is_replica(word: &str) -> bool {
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    word.split_once(':')
        .is_some_and(|(partition, broker)| is_number(partition) && is_number(broker))
}
