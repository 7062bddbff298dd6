//! Translates the properties of a *built-in* connector, which needs no Kafka Connect cluster, to
//! the settings of the background job that runs it.
//!
//! Each [`Class`] in `catalog` lists its properties. [`Class::translate`] parses each value and
//! stores it at the property's path in the JSON of a [`JobSpec`]. The class's `complete` function
//! then adds the settings that depend on several properties. A property that cannot be honoured
//! is an error.
//!
//! The classes have their own names. With Debezium's, a connector that was meant for Kafka Connect
//! would get another implementation, and lose its offsets.

mod catalog;
mod debezium;
mod transforms;

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use serde_json::{Value, json};
use tailwater_analytics_api::{
    BUILT_IN_PREFIX, CONNECTOR_CLASS, ConnectorConfig, JobConnector, JobSpec, RuleError,
    TargetState, check_pattern,
};
use tailwater_jobs::secret_patterns::is_url_with_credential;

use self::catalog::CLASSES;
use crate::VERSION;
use crate::masking::MASK;
use crate::messages::{ConnectError, Result, class_of};

/// The limit on all keys and values of one connector, which are stored with its job.
const CONFIG_BYTES_MAX: usize = 12 << 10;

/// What is wrong with each property.
type Errors<'a> = BTreeMap<&'a str, String>;

/// A built-in connector class. Its name ends with `Source` or `Sink`.
pub(crate) struct Class {
    name: &'static str,
    groups: &'static [&'static [Property]],
    /// Adds the settings that depend on several properties to the job's JSON. It is called only if
    /// each property is valid by itself.
    complete: for<'a> fn(&'a ConnectorConfig, &mut Value, &mut Errors<'a>),
}

struct Property {
    name: &'static str,
    /// The dotted path of the value in the JSON of a [`JobSpec`], or empty if the value is not
    /// copied there directly.
    setting: &'static str,
    format: Format,
    is_required: bool,
    /// The value that has the same effect as leaving it out, if there is one.
    default: Option<&'static str>,
    doc: &'static str,
}

#[derive(Clone, Copy)]
enum Format {
    Text,
    /// A program or a template, which is not inspected.
    Code,
    /// A positive integer.
    Number,
    Boolean,
    List,
    /// A list of regular expressions, which ignore case.
    Patterns,
    /// The same, except that an entry with no special character but `.` is an exact name.
    Names,
    /// `${secret:NAME}`.
    Secret,
    OneOf(&'static [&'static str]),
}

/// The reason why a property's value is invalid. It never has the value, which may be a secret.
#[derive(Debug, thiserror::Error)]
enum ValueError {
    #[error("it is empty; in a shell, write '${{secret:NAME}}' in single quotes")]
    EmptySecret,
    #[error(
        "expected ${{secret:NAME}}, where NAME is a file in --analytics-secrets-dir, because the \
         properties are stored in a topic"
    )]
    InlineSecret,
    #[error("it must not be empty")]
    Empty,
    #[error("config providers and variables are not supported here")]
    Variable,
    #[error("it contains a credential; use one of the class's properties for secrets")]
    Credential,
    #[error("expected a positive integer")]
    NotPositive,
    #[error("expected true or false")]
    NotBoolean,
    #[error("it has an invalid regular expression: {0}")]
    Pattern(String),
    #[error("this class supports only {}", .0.join(", "))]
    NotOneOf(&'static [&'static str]),
}

/// Splits a list of regular expressions at its commas, except those within brackets, as in `a{1,2}`.
fn split_expressions(list: &str) -> Vec<&str> {
    let mut depth = 0_usize;
    let mut is_escaped = false;
    let is_separator = |character| {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth = depth.saturating_sub(1),
            _ => return character == ',' && depth == 0,
        }
        false
    };
    let entries = list.split(is_separator).map(str::trim);
    entries.filter(|entry| !entry.is_empty()).collect()
}

impl Format {
    /// Converts a value to a setting.
    fn parse(self, text: &str) -> std::result::Result<Value, ValueError> {
        let trimmed = text.trim();
        let list = |text: &str| text.split(',').map(str::trim).collect();

        Ok(match self {
            Self::Code => text.into(),
            Self::Secret if trimmed.is_empty() => return Err(ValueError::EmptySecret),
            Self::Secret => {
                let name = trimmed
                    .strip_prefix("${secret:")
                    .and_then(|rest| rest.strip_suffix('}'));
                name.ok_or(ValueError::InlineSecret)?.into()
            }
            // These three checks apply to all the formats below.
            _ if trimmed.is_empty() => return Err(ValueError::Empty),
            _ if text.contains("${") => return Err(ValueError::Variable),
            _ if is_url_with_credential(text) => return Err(ValueError::Credential),
            Self::Text => trimmed.into(),
            Self::Number => {
                let number: NonZeroU64 = trimmed.parse().map_err(|_| ValueError::NotPositive)?;
                number.get().into()
            }
            Self::Boolean => Value::Bool(trimmed.parse().map_err(|_| ValueError::NotBoolean)?),
            Self::List => list(text),
            Self::Patterns | Self::Names => {
                let entries = split_expressions(text).into_iter();
                let patterns = entries.map(|entry| self.pattern(entry));
                patterns.collect::<std::result::Result<_, _>>()?
            }
            Self::OneOf(values) if values.contains(&text) => text.into(),
            Self::OneOf(values) => return Err(ValueError::NotOneOf(values)),
        })
    }

    /// Converts a regular expression to an entry of one of a capture's lists.
    fn pattern(self, expression: &str) -> std::result::Result<Value, ValueError> {
        let name = expression.replace("\\.", ".");
        let is_special = |character| "\\*+?|^$()[]{}/".contains(character);
        if matches!(self, Self::Names) && !name.contains(is_special) {
            return Ok(name.into());
        }

        let pattern = format!("/{expression}/");
        match check_pattern(&pattern) {
            Err(RuleError::Regex { reason, .. }) => Err(ValueError::Pattern(reason)),
            _ => Ok(pattern.into()),
        }
    }

    fn choices(self) -> &'static [&'static str] {
        match self {
            Self::OneOf(values) => values,
            _ => &[],
        }
    }
}

/// Returns a `ConfigKeyInfo` of Kafka Connect's API. The default in it is only documentation: for a
/// missing property, the job applies its own default.
fn definition(name: &str, property: Option<&Property>) -> Value {
    let format = property.map_or(Format::Text, |property| property.format);
    let value_type = match format {
        Format::Text | Format::Code | Format::OneOf(_) => "STRING",
        Format::Number => "LONG",
        Format::Boolean => "BOOLEAN",
        Format::List | Format::Patterns | Format::Names => "LIST",
        Format::Secret => "PASSWORD",
    };
    let doc = property.map(|property| match format {
        Format::OneOf(values) => format!("{} Values: {}.", property.doc, values.join(", ")),
        Format::Secret => format!("{} Write it as ${{secret:NAME}}.", property.doc),
        _ => property.doc.to_owned(),
    });
    let is_required = property.is_some_and(|property| property.is_required);
    json!({
        "name": name,
        "type": value_type,
        "required": is_required,
        "default_value": property.and_then(|property| property.default),
        "importance": if is_required { "HIGH" } else { "LOW" },
        "documentation": doc,
        "group": "Common",
        "order_in_group": -1,
        "width": "NONE",
        "display_name": name,
        "dependents": [],
    })
}

pub(crate) fn is_built_in(class: &str) -> bool {
    class.starts_with(BUILT_IN_PREFIX)
}

pub(crate) fn find(class: &str) -> Result<&'static Class> {
    CLASSES
        .iter()
        .find(|known| known.name == class)
        .ok_or_else(|| {
            let names = Vec::from_iter(CLASSES.iter().map(|known| known.name)).join(", ");
            ConnectError::invalid(format!(
                "class {class} is not one of {names}; other classes need a Kafka Connect cluster \
                 in --connect-url"
            ))
        })
}

/// Returns the error for a request that would change a connector's class.
pub(crate) fn changed(connector: &str) -> ConnectError {
    ConnectError::invalid(format!(
        "connector {connector} exists with another class, whose offsets this one cannot use: \
         delete it first, or use another name"
    ))
}

pub(crate) fn plugins() -> Vec<Value> {
    let direction = |class: &Class| {
        if class.name.ends_with("Sink") {
            "sink"
        } else {
            "source"
        }
    };
    CLASSES
        .iter()
        .map(|class| json!({"class": class.name, "type": direction(class), "version": VERSION}))
        .collect()
}

impl Class {
    fn properties(&self) -> impl Iterator<Item = &'static Property> {
        catalog::COMMON
            .iter()
            .chain(self.groups.iter().copied().flatten())
    }

    fn property(&self, name: &str) -> Option<&'static Property> {
        self.properties().find(|property| property.name == name)
    }

    pub(crate) fn definitions(&self) -> Vec<Value> {
        self.properties()
            .map(|property| definition(property.name, Some(property)))
            .collect()
    }

    fn is_capture(&self) -> bool {
        self.property("table.include.list").is_some()
    }

    fn explain_unknown(&self, name: &str) -> String {
        if self.is_capture()
            && let Some(advice) = debezium::advice(name)
        {
            return advice.to_owned();
        }
        format!(
            "not supported, see `tailwater connectors classes {}`",
            self.name
        )
    }

    /// Converts properties to a job, or returns what is wrong with each of them.
    fn translate<'a>(
        &self,
        config: &'a ConnectorConfig,
    ) -> std::result::Result<JobSpec, Errors<'a>> {
        let general = |error: String| Errors::from([(CONNECTOR_CLASS, error)]);
        let size_bytes: usize = config
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum();
        if size_bytes > CONFIG_BYTES_MAX {
            return Err(general(format!(
                "the properties of a built-in connector are limited to {CONFIG_BYTES_MAX} bytes"
            )));
        }
        if class_of(config) != self.name {
            return Err(general(format!("expected {}", self.name)));
        }

        let mut errors = Errors::new();
        for (key, text) in config {
            if self.property(key).is_some() {
                continue;
            }
            if !self.is_capture() || !debezium::takes_unlisted(key) {
                errors.insert(key.as_str(), self.explain_unknown(key));
            } else if let Err(error @ (ValueError::Variable | ValueError::Credential)) =
                Format::Text.parse(text)
            {
                errors.insert(key.as_str(), error.to_string());
            }
        }

        // Parse each property by itself, and store it at its path in the job's JSON.
        let mut spec = json!({});
        for property in self.properties() {
            let Some(text) = config.get(property.name) else {
                if property.is_required {
                    errors.insert(property.name, "it is required".to_owned());
                }
                continue;
            };
            match property.format.parse(text) {
                Ok(_) if property.setting.is_empty() => {}
                Ok(value) => {
                    let mut setting = &mut spec;
                    for key in property.setting.split('.') {
                        setting = &mut setting[key];
                    }
                    *setting = value;
                }
                Err(error) => {
                    errors.insert(property.name, error.to_string());
                }
            }
        }
        if !errors.is_empty() {
            return Err(errors);
        }

        // Add the settings that depend on several properties.
        catalog::complete_error_policy(config, &mut spec, &mut errors);
        (self.complete)(config, &mut spec, &mut errors);
        if !errors.is_empty() {
            return Err(errors);
        }
        serde_json::from_value(spec).map_err(|error| general(error.to_string()))
    }

    pub(crate) fn job(&self, config: &ConnectorConfig, target: TargetState) -> Result<JobSpec> {
        let mut spec = self.translate(config).map_err(|all| {
            ConnectError::properties(all.iter().map(|(key, error)| (*key, error.as_str())))
        })?;
        spec.connector = Some(Box::new(JobConnector {
            name: config["name"].clone(),
            config: config.clone(),
            target,
        }));
        Ok(spec)
    }

    /// Rejects a change that the job does not allow.
    pub(crate) fn check_change(&self, old: &JobSpec, new: &JobSpec) -> Result<()> {
        let Some(setting) = old.immutable_difference(new) else {
            return Ok(());
        };

        // Name the property that sets the job's setting, if there is one.
        let property = self
            .properties()
            .filter(|property| property.setting.rsplit('.').next() == Some(setting))
            .last();
        let name = property.map_or(setting, |property| property.name);
        Err(ConnectError::invalid(format!(
            "cannot change the {name} of a built-in connector: delete it and create a new one"
        )))
    }

    /// Returns Kafka Connect's `ConfigInfos`, without contacting anything.
    pub(crate) fn validate(&self, config: &ConnectorConfig) -> Value {
        let errors = self.translate(config).err().unwrap_or_default();
        let known = self.properties().map(|property| property.name);
        let unknown = errors
            .keys()
            .copied()
            .filter(|name| self.property(name).is_none());

        let mut configs = Vec::new();
        for name in known.chain(unknown) {
            let property = self.property(name);
            // An invalid or unknown value may be a secret, so it is not echoed.
            let shown = config.get(name).map(|text| {
                let is_valid = property.is_some_and(|property| property.format.parse(text).is_ok());
                if is_valid { text.as_str() } else { MASK }
            });
            let choices = property
                .map(|property| property.format.choices())
                .unwrap_or_default();
            configs.push(json!({
                "definition": definition(name, property),
                "value": {
                    "name": name,
                    "value": shown,
                    "recommended_values": choices,
                    "errors": errors.get(name).as_slice(),
                    "visible": true,
                },
            }));
        }

        json!({
            "name": self.name,
            "error_count": errors.len(),
            "groups": ["Common"],
            "configs": configs,
        })
    }
}
