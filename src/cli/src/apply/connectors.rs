//! Plans and exports the `connectors` section of a file for `tailwater apply`.
//!
//! The analytics service implements Kafka Connect's REST API. [`plan`] has the service compare each
//! entry with the existing connector, and adds a change to the plan for each difference. With
//! `--prune` (`prunes`), it also deletes the connectors that the file does not list.
//!
//! A *built-in* connector runs as one of the service's own jobs. Such a job is managed only through
//! this section, not through the file's sections for jobs.

use tailwater_analytics_api::{
    AnalyticsClient, AnalyticsError, ConnectorConfig, ConnectorRequest, JobSpec,
};
use tailwater_terminal::notice;

use super::change::{Action, Change};
use super::file::{ConnectorEntries, Scalar};
use super::plan::Plan;
use super::spec::{Problem, to_path};

/// One request about a connector.
#[derive(Debug)]
pub(super) struct ConnectorChange {
    client: AnalyticsClient,
    pub(super) name: String,
    request: ConnectorRequest,
    /// The new job of a built-in connector, whose topics decide the order of changes.
    pub(super) job: Option<JobSpec>,
}

impl ConnectorChange {
    pub(super) fn verb(&self) -> &'static str {
        match self.request {
            ConnectorRequest::Create(_) => "create",
            ConnectorRequest::Delete => "delete",
            _ => "update",
        }
    }

    pub(super) fn send(&self) -> Result<(), AnalyticsError> {
        self.client.change_connector(&self.name, &self.request)
    }
}

/// Adds the changes that make the connectors match `entries`. The changes of the jobs must already
/// be in the plan.
pub(super) fn plan(
    client: &AnalyticsClient,
    entries: &ConnectorEntries,
    prunes: bool,
    plan: &mut Plan,
) -> Result<(), AnalyticsError> {
    let change = |name: &str, request, job, details| {
        let change = ConnectorChange {
            client: client.clone(),
            name: name.to_owned(),
            request,
            job,
        };
        Change::new(
            Action::Connector(Box::new(change)),
            details,
            to_path(&["connectors", name]),
        )
    };

    for (name, values) in entries {
        let problem = |message| {
            Problem::new(
                &["connectors", name],
                format!("connector {name}: {message}"),
            )
        };

        // The service validates the properties and compares them with the existing connector.
        let config: ConnectorConfig = values
            .iter()
            .map(|(key, value)| (key.clone(), value.0.clone()))
            .collect();
        let diff = match client.diff_connector(name, &config) {
            Err(AnalyticsError::Rejected {
                status: 400 | 409,
                message,
                ..
            }) => {
                plan.problems.push(problem(message));
                continue;
            }
            diff => diff?,
        };

        // A built-in connector runs as a job. That job must not be defined twice, and the topics
        // that it writes must not be pruned.
        if let Some(job) = &diff.job {
            let is_duplicate = plan
                .changes
                .iter()
                .filter_map(Change::job)
                .any(|other| other.kind() == job.kind() && other.name == job.name);
            if is_duplicate {
                plan.problems.push(problem(format!(
                    "another entry also defines {} {}",
                    job.kind(),
                    job.name
                )));
            }
            let written = job.written_topics();
            plan.keep_topics(|topic| written.iter().any(|name| name == topic));
        }

        let mut details = Vec::new();
        for (key, (old, new)) in diff.changes {
            let before = old.map(|old| old + " -> ").unwrap_or_default();
            let after = new.as_deref().unwrap_or("(unset)");
            details.push(format!("{key}: {before}{after}"));
        }
        if !details.is_empty() {
            let request = if diff.exists {
                ConnectorRequest::Put(config)
            } else {
                ConnectorRequest::Create(config)
            };
            plan.changes.push(change(name, request, diff.job, details));
        }
    }

    if prunes {
        // Deletions come first in the plan.
        let unlisted = client
            .connector_names()?
            .into_iter()
            .filter(|name| !entries.contains_key(name));
        plan.changes.splice(
            ..0,
            unlisted.map(|name| change(&name, ConnectorRequest::Delete, None, Vec::new())),
        );
    }
    Ok(())
}

/// Returns the section, if there are connectors. If the service fails and the user has not named
/// it, the section is skipped.
pub(super) fn export(
    client: Option<&AnalyticsClient>,
    is_named: bool,
) -> Result<Option<ConnectorEntries>, AnalyticsError> {
    let Some(client) = client else {
        return Ok(None);
    };
    let names = match client.connector_names() {
        // The service is too old for connectors, or runs no jobs.
        Err(AnalyticsError::Rejected {
            status: 404 | 501, ..
        }) => return Ok(None),
        Err(AnalyticsError::Unreachable(_)) if !is_named => return Ok(None),
        Err(error)
            if !is_named || matches!(error, AnalyticsError::Rejected { status: 403, .. }) =>
        {
            notice!("warning: connectors are not exported: {error}");
            return Ok(None);
        }
        names => names?,
    };

    let mut entries = ConnectorEntries::new();
    for name in names {
        let properties = client
            .connector_info(&name)?
            .config
            .into_iter()
            .filter(|(key, _)| key != "name");
        entries.insert(
            name,
            properties
                .map(|(key, value)| (key, Scalar(value)))
                .collect(),
        );
    }
    Ok((!entries.is_empty()).then_some(entries))
}
