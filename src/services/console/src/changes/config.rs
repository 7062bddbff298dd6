//! Sets or resets one configuration key of a topic, a broker or all brokers, for a console user.
//!
//! [`ConfigEdit::parse`] reads the form and looks up the current value for the confirmation page.
//! [`ConfigEdit::send`] is called twice: to validate the change before the confirmation, and to
//! apply it afterwards.

use super::Description;
use std::slice::from_ref;

use tailwater_client::{ConfigChange, ConfigResource};
use tailwater_metadata::config::BrokerSettings;

use crate::error::{ConsoleError, Result};
use crate::kafka::{Kafka, why_without_effect};
use crate::location::Location;

/// A change to one key.
#[derive(Clone)]
pub(crate) struct ConfigEdit {
    resource: ConfigResource,
    change: ConfigChange,
    /// Whether the value must be left out of the confirmation and the log.
    is_secret: bool,
    /// The labels and values that the confirmation page lists.
    pub(super) details: Vec<(String, String)>,
    /// The page that shows the change's effect.
    pub(super) destination: Location,
}

impl ConfigEdit {
    /// Parses the form `set-config` or `reset-config`.
    pub(super) async fn parse(client: &mut Kafka, form: &str, fields: &Location) -> Result<Self> {
        let key = fields.required("key")?.trim();
        let broker = fields.number("broker")?;
        let (mut resource, destination) = match broker {
            Some(id) => (ConfigResource::Broker(id), Location::broker(id)),
            None => {
                let topic = fields.required("topic")?;
                (
                    ConfigResource::Topic(topic.to_owned()),
                    Location::topic(topic).with("tab", "configs"),
                )
            }
        };

        let entry = client.resource_configs(&resource).await?.remove(key);
        // Reject an unknown broker key here, because Kafka stores a misspelled key without an
        // error. A key that the broker does not list is accepted if it is a known key, possibly
        // with a listener prefix.
        if broker.is_some() && entry.is_none() && BrokerSettings::base_name(key).is_none() {
            return Err(ConsoleError::Invalid(format!(
                "The broker has no key `{key}`."
            )));
        }

        // Collect what the confirmation shows: the current value, and reasons why the change may
        // have no effect.
        let mut notes = Vec::from_iter(entry.as_ref().and_then(why_without_effect));
        if broker.is_some() && fields.get("scope") == Some("cluster") {
            resource = ConfigResource::ClusterDefault;
            if entry.as_ref().is_some_and(|entry| entry.is_override) {
                notes.push("This broker keeps its own value until you reset that.");
            }
        }
        let mut details = Vec::new();
        if let Some(value) = entry.as_ref().and_then(|entry| entry.value.as_deref()) {
            details.push(("Current value".to_owned(), value.to_owned()));
        }
        for note in notes {
            details.push(("Note".to_owned(), note.to_owned()));
        }

        let change = match form {
            "set-config" => ConfigChange::Set(
                key.to_owned(),
                fields.get("value").unwrap_or_default().to_owned(),
            ),
            _ => ConfigChange::Reset(key.to_owned()),
        };

        let is_secret = entry.as_ref().map_or_else(
            || BrokerSettings::is_secret(key),
            |entry| entry.is_sensitive,
        );
        Ok(Self {
            resource,
            change,
            is_secret,
            details,
            destination,
        })
    }

    pub(super) async fn send(&self, client: &mut Kafka, only_validate: bool) -> Result<()> {
        Ok(Box::pin(client.alter_resource_configs(
            &self.resource,
            from_ref(&self.change),
            only_validate,
        ))
        .await?)
    }

    pub(super) fn describe(&self) -> Description {
        let owner = match &self.resource {
            ConfigResource::Topic(name) => format!("topic `{name}`"),
            ConfigResource::ClusterDefault => "all brokers".to_owned(),
            other => other.to_string(),
        };
        match &self.change {
            ConfigChange::Set(key, _) if self.is_secret => {
                Description::new("Set", "Set", format!("`{key}` on {owner}"))
            }
            ConfigChange::Set(key, value) => {
                Description::new("Set", "Set", format!("`{key}={value}` on {owner}"))
            }
            ConfigChange::Reset(key) => Description::new(
                "Reset",
                "Reset",
                format!("`{key}` of {owner} to its default"),
            ),
        }
    }

    pub(super) fn warning(&self) -> Option<&'static str> {
        let (ConfigChange::Set(key, _) | ConfigChange::Reset(key)) = &self.change;
        let mentions = |words: &[&str]| words.iter().any(|word| key.contains(word));
        if mentions(&["retention", "cleanup.policy"]) {
            return Some("This setting can make the broker delete messages.");
        }
        if mentions(&["listener", "ssl.", "sasl.", "max.connection"]) {
            return Some("A mistake here can keep clients, and this console, from connecting.");
        }
        None
    }
}
