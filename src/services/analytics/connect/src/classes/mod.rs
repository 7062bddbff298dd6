//! The translation of a built-in connector's properties to a job. A property that would have no effect is an error.

mod catalog;

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tailwater_analytics_api::{
    BUILT_IN_PREFIX, CONNECTOR_CLASS, ConnectorConfig, JobConnector, JobSpec, TargetState,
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
    /// Sets what depends on several properties, in the JSON of the job. Each of them is valid by itself.
    complete: fn(&ConnectorConfig, &mut Value, &mut Errors<'_>),
}

struct Property {
    name: &'static str,
    /// The dotted path of its value in the JSON of a [`JobSpec`], or empty if it has none of its own.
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
    NumberOrZero,
    Boolean,
    List,
    /// A list of regular expressions in Debezium, of which only literal names are accepted.
    Names,
    /// `${secret:NAME}`.
    Secret,
    OneOf(&'static [&'static str]),
}

impl Format {
    /// Converts a value to a setting. The error does not quote it, since it may be a secret.
    fn parse(self, text: &str) -> std::result::Result<Value, String> {
        let trimmed = text.trim();
        let list = |text: &str| text.split(',').map(str::trim).collect();
        Ok(match self {
            Self::Code => text.into(),
            Self::Secret if trimmed.is_empty() => {
                return Err(
                    "it is empty; in a shell, write '${secret:NAME}' in single quotes".to_owned(),
                );
            }
            Self::Secret => {
                let name = trimmed
                    .strip_prefix("${secret:")
                    .and_then(|it| it.strip_suffix('}'));
                name.ok_or("expected ${secret:NAME}, where NAME is a file in --analytics-secrets-dir, because the properties are stored in a topic")?.into()
            }
            _ if trimmed.is_empty() => return Err("it must not be empty".to_owned()),
            _ if text.contains("${") => {
                return Err("config providers and variables are not supported here".to_owned());
            }
            _ if is_url_with_credential(text) => {
                return Err(
                    "it contains a credential; use one of the class's properties for secrets"
                        .to_owned(),
                );
            }
            Self::Text => trimmed.into(),
            Self::Number => trimmed
                .parse::<std::num::NonZeroU64>()
                .map_err(|_| "expected a positive integer")?
                .get()
                .into(),
            Self::NumberOrZero => trimmed
                .parse::<u64>()
                .map_err(|_| "expected a positive integer or 0")?
                .into(),
            Self::Boolean => trimmed
                .parse::<bool>()
                .map_err(|_| "expected true or false")?
                .into(),
            Self::List => list(text),
            Self::Names => match text.replace("\\.", ".") {
                names if names.contains(|it| "\\*+?|^$()[]{}".contains(it)) => {
                    return Err("regular expressions are not supported; list each name".to_owned());
                }
                names => list(&names),
            },
            Self::OneOf(values) if values.contains(&text) => text.into(),
            Self::OneOf(values) => {
                return Err(format!("this class supports only {}", values.join(", ")));
            }
        })
    }

    fn choices(self) -> &'static [&'static str] {
        match self {
            Self::OneOf(values) => values,
            _ => &[],
        }
    }
}

/// Returns a `ConfigKeyInfo` of Kafka Connect's API. The defaults are the job's, so only the documentation has them.
fn definition(name: &str, property: Option<&Property>) -> Value {
    let format = property.map_or(Format::Text, |it| it.format);
    let value_type = match format {
        Format::Text | Format::Code | Format::OneOf(_) => "STRING",
        Format::Number | Format::NumberOrZero => "LONG",
        Format::Boolean => "BOOLEAN",
        Format::List | Format::Names => "LIST",
        Format::Secret => "PASSWORD",
    };
    let doc = property.map(|it| match format {
        Format::OneOf(values) => format!("{} Values: {}.", it.doc, values.join(", ")),
        Format::Secret => format!("{} Write it as ${{secret:NAME}}.", it.doc),
        _ => it.doc.to_owned(),
    });
    let is_required = property.is_some_and(|it| it.is_required);
    json!({
        "name": name, "type": value_type, "required": is_required, "default_value": property.and_then(|it| it.default),
        "importance": if is_required { "HIGH" } else { "LOW" }, "documentation": doc,
        "group": "Common", "order_in_group": -1, "width": "NONE", "display_name": name, "dependents": [],
    })
}

pub(crate) fn is_built_in(class: &str) -> bool {
    class.starts_with(BUILT_IN_PREFIX)
}

pub(crate) fn find(class: &str) -> Result<&'static Class> {
    CLASSES.iter().find(|it| it.name == class).ok_or_else(|| {
        let names = Vec::from_iter(CLASSES.iter().map(|it| it.name)).join(", ");
        ConnectError::invalid(format!("class {class} is not one of {names}; other classes need a Kafka Connect cluster in --connect-url"))
    })
}

pub(crate) fn changed(connector: &str) -> ConnectError {
    ConnectError::invalid(format!(
        "connector {connector} exists with another class, whose offsets this one cannot use: delete it first, or use another name"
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
        .map(|it| json!({"class": it.name, "type": direction(it), "version": VERSION}))
        .collect()
}

impl Class {
    fn properties(&self) -> impl Iterator<Item = &'static Property> {
        catalog::COMMON
            .iter()
            .chain(self.groups.iter().copied().flatten())
    }

    fn property(&self, name: &str) -> Option<&'static Property> {
        self.properties().find(|it| it.name == name)
    }

    pub(crate) fn definitions(&self) -> Vec<Value> {
        self.properties()
            .map(|it| definition(it.name, Some(it)))
            .collect()
    }

    fn explain_unknown(&self, name: &str) -> String {
        if ["database.server.id", "database.include.list"].contains(&name)
            || name.starts_with("schema.history.internal")
        {
            return "not needed, remove it".to_owned();
        }
        format!(
            "not supported, see `tailwater connectors classes {}`",
            self.name
        )
    }

    fn translate<'a>(
        &self,
        config: &'a ConnectorConfig,
    ) -> std::result::Result<JobSpec, Errors<'a>> {
        let general = |error: String| Errors::from([(CONNECTOR_CLASS, error)]);
        if config
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>()
            > CONFIG_BYTES_MAX
        {
            return Err(general(format!(
                "the properties of a built-in connector are limited to {CONFIG_BYTES_MAX} bytes"
            )));
        } else if class_of(config) != self.name {
            return Err(general(format!("expected {}", self.name)));
        }
        let unknown = config.keys().filter(|it| self.property(it).is_none());
        let mut errors =
            Errors::from_iter(unknown.map(|it| (it.as_str(), self.explain_unknown(it))));
        let mut spec = json!({});
        for property in self.properties() {
            match config
                .get(property.name)
                .map(|it| property.format.parse(it))
            {
                Some(Ok(value)) if !property.setting.is_empty() => {
                    *property
                        .setting
                        .split('.')
                        .fold(&mut spec, |parent, key| &mut parent[key]) = value
                }
                Some(Err(error)) => _ = errors.insert(property.name, error),
                None if property.is_required => {
                    _ = errors.insert(property.name, "it is required".to_owned())
                }
                Some(Ok(_)) | None => {}
            }
        }
        if errors.is_empty() {
            catalog::complete_error_policy(config, &mut spec, &mut errors);
            (self.complete)(config, &mut spec, &mut errors);
        }
        if errors.is_empty() {
            serde_json::from_value(spec).map_err(|error| general(error.to_string()))
        } else {
            Err(errors)
        }
    }

    pub(crate) fn job(&self, config: &ConnectorConfig, target: TargetState) -> Result<JobSpec> {
        let mut spec = self
            .translate(config)
            .map_err(|all| ConnectError::properties(all.iter().map(|it| (*it.0, it.1.as_str()))))?;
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
        let property = self
            .properties()
            .filter(|it| it.setting.rsplit('.').next() == Some(setting))
            .last();
        let name = property.map_or(setting, |it| it.name);
        Err(ConnectError::invalid(format!(
            "cannot change the {name} of a built-in connector: delete it and create a new one"
        )))
    }

    /// Returns Kafka Connect's `ConfigInfos`, without contacting anything.
    pub(crate) fn validate(&self, config: &ConnectorConfig) -> Value {
        let errors = self.translate(config).err().unwrap_or_default();
        let unknown = errors
            .keys()
            .copied()
            .filter(|it| self.property(it).is_none());
        let configs = Value::from_iter(self.properties().map(|it| it.name).chain(unknown).map(|name| {
            let property = self.property(name);
            let value = config.get(name).map(|text| if property.is_some_and(|it| it.format.parse(text).is_ok()) { text } else { MASK });
            let choices = property.map(|it| it.format.choices()).unwrap_or_default();
            let value = json!({"name": name, "value": value, "recommended_values": choices, "errors": errors.get(name).as_slice(), "visible": true});
            json!({"definition": definition(name, property), "value": value})
        }));
        json!({"name": self.name, "error_count": errors.len(), "groups": ["Common"], "configs": configs})
    }
}
