//! Sets or resets one configuration key of a topic, a broker or all brokers, for a console user.
//!
//! [`ConfigEdit::parse`] reads the form and looks up the current value for the confirmation page.
//! [`ConfigEdit::send`] is called twice: to validate the change before the confirmation, and to
//! apply it afterwards.

use super::Description;
use std::slice::from_ref;

use tailwater_client::{ConfigChange, ConfigResource, DescribedConfigs};
use tailwater_metadata::config::{
    BrokerSettings, DataLoss, DescribedValue, NewValues, PROTECTION_CONFIG,
};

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
    deletes_data: bool,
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

        let entries = client.resource_configs(&resource).await?;
        let entry = entries.get(key);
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
        let mut notes = Vec::from_iter(entry.and_then(why_without_effect));
        if broker.is_some() && fields.get("scope") == Some("cluster") {
            resource = ConfigResource::ClusterDefault;
            if entry.is_some_and(|entry| entry.is_override) {
                notes.push("This broker keeps its own value until you reset that.");
            }
        }
        let mut details = Vec::new();
        if let Some(value) = entry.and_then(|entry| entry.value.as_deref()) {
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

        let loss = Box::pin(data_loss(client, &resource, &entries, &change)).await?;
        if let Some(loss) = loss {
            details.push(("Why data is deleted".to_owned(), loss.reason().to_owned()));
        }

        let is_secret = entry.map_or_else(
            || BrokerSettings::is_secret(key),
            |entry| entry.is_sensitive,
        );
        Ok(Self {
            resource,
            change,
            is_secret,
            deletes_data: loss.is_some(),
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
        if self.deletes_data {
            return Some("This setting can make the broker delete messages.");
        }
        let protects = matches!(&self.change, ConfigChange::Set(_, value) if value == "true");
        if key == PROTECTION_CONFIG && !protects {
            return Some("Without protection, the topic and its messages can be deleted.");
        }
        if mentions(&["listener", "ssl.", "sasl.", "max.connection"]) {
            return Some("A mistake here can keep clients, and this console, from connecting.");
        }
        None
    }
}

/// Returns how `change` would delete data, if it would. `entries` describe the topic, or the broker
/// on whose page the change was made.
async fn data_loss(
    client: &mut Kafka,
    resource: &ConfigResource,
    entries: &DescribedConfigs,
    change: &ConfigChange,
) -> Result<Option<DataLoss>> {
    let (key, value) = match change {
        ConfigChange::Set(key, value) => (key.as_str(), Some(value.as_str())),
        ConfigChange::Reset(key) => (key.as_str(), None),
    };
    if !DataLoss::depends_on(key) {
        return Ok(None);
    }
    let changes = NewValues::from([(key, value)]);

    let brokers = client.describe_brokers().await?.brokers;
    match resource {
        ConfigResource::Topic(_) => {
            // A broker's value replaces a key that is reset. Not every user may read it.
            let mut defaults = DescribedConfigs::new();
            if let Some(id) = brokers.keys().next().filter(|_| value.is_none()) {
                let described = client.resource_configs(&ConfigResource::Broker(*id)).await;
                defaults = described.unwrap_or_default();
            }
            Ok(DataLoss::of_topic_change(
                &values(entries),
                &values(&defaults),
                &changes,
            ))
        }
        ConfigResource::ClusterDefault => {
            for id in brokers.into_keys() {
                let entries = client.resource_configs(&ConfigResource::Broker(id)).await?;
                if let Some(loss) = DataLoss::of_broker_change(&values(&entries), &changes) {
                    return Ok(Some(loss));
                }
            }
            Ok(None)
        }
        _ => Ok(DataLoss::of_broker_change(&values(entries), &changes)),
    }
}

fn values(entries: &DescribedConfigs) -> Vec<DescribedValue<'_>> {
    let with_values = entries.iter().filter_map(|(name, entry)| {
        Some(DescribedValue {
            name,
            value: entry.value.as_deref()?,
            is_override: entry.is_override,
        })
    });
    with_values.collect()
}
