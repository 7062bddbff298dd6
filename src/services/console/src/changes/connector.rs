//! Turns the console's connector forms into requests of Kafka Connect's REST API, and describes
//! them for the confirmation page.
//!
//! The requests go to Tailwater's analytics service. It runs the *built-in* connectors itself, and
//! forwards requests for all others to a Kafka Connect cluster.

use super::Description;
use super::target::Target;
use tailwater_analytics_api::{
    CONNECTOR_CLASS, ConnectorConfig, ConnectorRequest, TargetState, connector_config,
};

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::location::Location;

/// A change to one connector.
#[derive(Clone)]
pub(crate) struct ConnectorChange {
    pub(super) name: String,
    pub(super) request: ConnectorRequest,
    /// The properties that change, with their new values. The analytics service has masked the
    /// secrets.
    pub(super) details: Vec<(String, String)>,
}

impl ConnectorChange {
    /// Parses and validates a form named `VERB-connector`.
    pub(super) async fn parse(cx: &mut Context, form: &str, fields: &Location) -> Result<Self> {
        let name = fields.required("name")?.trim().to_owned();
        let request = match form {
            "create-connector" => ConnectorRequest::Create(config(fields)?),
            "edit-connector" => ConnectorRequest::Put(config(fields)?),
            "pause-connector" => ConnectorRequest::SetState(TargetState::Paused),
            "stop-connector" => ConnectorRequest::SetState(TargetState::Stopped),
            "resume-connector" => ConnectorRequest::SetState(TargetState::Running),
            "restart-connector" => ConnectorRequest::Restart { only_failed: false },
            "delete-connector" => ConnectorRequest::Delete,
            _ => {
                return Err(ConsoleError::NotFound(format!(
                    "There is no change `{form}`."
                )));
            }
        };

        // Ask the service which properties a new configuration changes.
        let mut details = Vec::new();
        if let ConnectorRequest::Create(config) | ConnectorRequest::Put(config) = request.clone() {
            let name = name.clone();
            let diff = cx
                .console
                .analytics(&cx.session, move |service| {
                    service.diff_connector(&name, &config)
                })
                .await?;
            details.extend(
                diff.changes
                    .into_iter()
                    .map(|(key, (_, new))| (key, new.unwrap_or_else(|| "removed".to_owned()))),
            );
        }

        Ok(Self {
            name,
            request,
            details,
        })
    }

    pub(super) fn describe(&self) -> Description {
        let (verb, past_tense) = match self.request {
            ConnectorRequest::Create(_) => ("Create", "Created"),
            ConnectorRequest::Put(_) | ConnectorRequest::Patch(_) => ("Change", "Changed"),
            ConnectorRequest::SetState(TargetState::Paused) => ("Pause", "Paused"),
            ConnectorRequest::SetState(TargetState::Stopped) => ("Stop", "Stopped"),
            ConnectorRequest::SetState(TargetState::Running) => ("Resume", "Resumed"),
            ConnectorRequest::Restart { .. } => ("Restart", "Restarted"),
            ConnectorRequest::Delete => ("Delete", "Deleted"),
        };
        Description::new(verb, past_tense, format!("connector `{}`", self.name))
    }

    pub(super) fn target(&self) -> Option<Target> {
        let is_destructive = matches!(
            self.request,
            ConnectorRequest::Delete | ConnectorRequest::Put(_)
        );
        is_destructive.then(|| Target::Connector(self.name.clone()))
    }

    pub(super) fn warning(&self) -> Option<&'static str> {
        match self.request {
            ConnectorRequest::Delete => Some(
                "What it has written is kept. A built-in connector loses its position, so no new \
                 one can continue from there.",
            ),
            _ => None,
        }
    }

    pub(super) fn destination(&self) -> Location {
        match self.request {
            ConnectorRequest::Create(_) | ConnectorRequest::Delete => Location::new("/connectors"),
            _ => Location::new("/connector").with("name", &self.name),
        }
    }
}

/// Parses the form's JSON properties. The field `class` can name the connector class instead.
fn config(fields: &Location) -> Result<ConnectorConfig> {
    let json = serde_json::from_str(fields.required("config")?).map_err(|error| {
        ConsoleError::Invalid(format!("The properties are not valid JSON: {error}."))
    })?;
    let mut config =
        connector_config(&json).map_err(|error| ConsoleError::Invalid(error.to_string()))?;
    if let Some(class) = fields.get("class") {
        let named = config
            .entry(CONNECTOR_CLASS.to_owned())
            .or_insert_with(|| class.to_owned());
        if named.as_str() != class {
            return Err(ConsoleError::Invalid(format!(
                "The class is `{class}`, but the properties name `{named}`. Remove one of them."
            )));
        }
    }
    Ok(config)
}
