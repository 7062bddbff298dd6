//! One step of the *plan* of `tailwater apply`, which is the list of changes that make a cluster
//! match a YAML file.
//!
//! A [`Change`] is an [`Action`] with the text that describes it in a diff. [`Change::send`] is
//! called twice for each change: first to validate it, and then, if the whole plan is valid, to
//! apply it. Changes of schema subjects go to the schema registry, changes of jobs and connectors
//! to the analytics service, and all others to the brokers.

use std::fmt;

use tailwater_analytics_api::{JobKind, JobSpec};
use tailwater_client::security::Acl;
use tailwater_client::{ConfigChange, ConfigResource, NewTopic, QuotaEntity, block_on};
use tailwater_settings::client::BlockingClient;

use super::connectors::ConnectorChange;
use super::jobs::JobChange;
use super::links::LinkChange;
use super::schemas::SubjectChange;
use super::spec::Problem;
use super::users::UserChange;
use crate::acls::format_acl;
use crate::quotas::format_entity;

#[derive(Debug)]
pub(super) enum Action {
    CreateTopic(NewTopic),
    /// A topic and its new partition count.
    AddPartitions(String, i32),
    DeleteTopic(String),
    AlterConfigs(ConfigResource, Vec<ConfigChange>),
    /// An entity and its new values. `None` removes a quota.
    AlterQuotas(QuotaEntity, Vec<(String, Option<f64>)>),
    AddAcl(Acl),
    RemoveAcl(Acl),
    User(UserChange),
    Link(LinkChange),
    Subject(Box<SubjectChange>),
    Job(Box<JobChange>),
    Connector(Box<ConnectorChange>),
}

/// An action with its description.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) action: Action,
    /// The values that change, such as `retention.ms: 1000 -> 2000`.
    pub(super) details: Vec<String>,
    /// The reason why the change needs `--allow-destructive`.
    pub(super) destructive: Option<&'static str>,
    /// The entry in the file that causes the change, as in [`Problem::path`].
    pub(super) path: Vec<String>,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.verb(), self.resource())?;
        if self.details.is_empty() {
            Ok(())
        } else {
            write!(f, " ({})", self.details.join(", "))
        }
    }
}

impl Change {
    /// Creates a change, and marks it as destructive if its kind of action can lose data or access.
    pub(super) fn new(action: Action, details: Vec<String>, path: Vec<String>) -> Self {
        let destructive = match &action {
            Action::DeleteTopic(_) => Some("this deletes all its records"),
            Action::RemoveAcl(_) => Some("this changes what clients may do"),
            Action::User(change) if change.verb == "delete" => {
                Some("its clients can then no longer authenticate")
            }
            Action::Link(change) => change.why_destructive(),
            Action::Subject(change) if change.verb() == "delete" => {
                Some("producers can then no longer use its schemas")
            }
            Action::Connector(change) if change.verb() == "delete" => {
                Some("this forgets its properties, and a built-in connector's position")
            }
            Action::Job(change) if change.verb() == "delete" => Some(match change.spec.kind() {
                JobKind::Cdc => {
                    "this drops its replication slot, so no job can continue its topics"
                }
                JobKind::Pipeline => "this deletes its position and its undelivered records",
                JobKind::View => "this deletes all its rows",
                _ => "this stops it and forgets its settings",
            }),
            _ => None,
        };
        Self {
            action,
            details,
            destructive,
            path,
        }
    }

    pub(super) fn verb(&self) -> &'static str {
        match &self.action {
            Action::User(change) => change.verb,
            Action::Link(change) => change.verb,
            Action::Subject(change) => change.verb(),
            Action::Job(change) => change.verb(),
            Action::Connector(change) => change.verb(),
            Action::CreateTopic(_) | Action::AddAcl(_) => "create",
            Action::DeleteTopic(_) | Action::RemoveAcl(_) => "delete",
            Action::AddPartitions(..) | Action::AlterConfigs(..) | Action::AlterQuotas(..) => {
                "update"
            }
        }
    }

    /// Returns the settings of the job that changes, if there is one.
    pub(super) fn job(&self) -> Option<&JobSpec> {
        match &self.action {
            Action::Job(change) => Some(&change.spec),
            Action::Connector(change) => change.job.as_ref(),
            _ => None,
        }
    }

    pub(super) fn resource(&self) -> String {
        match &self.action {
            Action::CreateTopic(NewTopic { name, .. })
            | Action::AddPartitions(name, _)
            | Action::DeleteTopic(name) => {
                format!("topic {name}")
            }
            Action::AlterConfigs(ConfigResource::ClusterDefault, _) => "broker default".to_owned(),
            Action::AlterConfigs(resource, _) => resource.to_string(),
            Action::AlterQuotas(entity, _) => format!("quotas {}", format_entity(entity)),
            Action::AddAcl(acl) | Action::RemoveAcl(acl) => format!("ACL {}", format_acl(acl)),
            Action::User(change) => format!("user {}", change.name),
            Action::Link(change) => format!("link {}", change.name),
            Action::Subject(change) => format!("subject {}", change.subject),
            Action::Connector(change) => format!("connector {}", change.name),
            Action::Job(change) => format!("{} {}", change.spec.kind(), change.spec.name),
        }
    }

    /// Returns the lines that show the change in a diff.
    pub(super) fn diff_lines(&self) -> Vec<String> {
        let sign = match self.verb() {
            "create" => '+',
            "delete" => '-',
            _ => '~',
        };
        let warning = if self.destructive.is_some() {
            " (destructive)"
        } else {
            ""
        };
        let heading = format!("{sign} {}{warning}", self.resource());
        let details = self.details.iter().map(|detail| format!("    {detail}"));
        [heading].into_iter().chain(details).collect()
    }

    /// Returns a problem with this change, located at the change's entry in the file. If the
    /// message names exactly one of the change's configuration keys, the problem is located at that
    /// key instead, such as `topics.orders.configs."retention.ms"`.
    pub(super) fn problem(&self, message: String) -> Problem {
        // Collect the configuration keys that the change sets.
        let (keys, is_topic): (Vec<&String>, bool) = match &self.action {
            Action::CreateTopic(topic) => {
                (topic.configs.iter().map(|(key, _)| key).collect(), true)
            }
            Action::AlterConfigs(resource, changes) => {
                let keys = changes.iter().filter_map(|change| match change {
                    ConfigChange::Set(key, _) => Some(key),
                    ConfigChange::Reset(_) => None,
                });
                (keys.collect(), matches!(resource, ConfigResource::Topic(_)))
            }
            _ => (Vec::new(), false),
        };

        let words = || message.split(|c: char| c.is_whitespace() || "[](),:=".contains(c));
        let mut named = keys
            .into_iter()
            .filter(|key| words().any(|word| word == key.as_str()));

        let mut path = self.path.clone();
        if let (Some(key), None) = (named.next(), named.next()) {
            if is_topic {
                path.push("configs".to_owned());
            }
            path.push(key.clone());
        }
        Problem { path, message }
    }

    /// Sends the change, or only validates it.
    ///
    /// Validation does nothing for topic deletions, users, ACLs and jobs, which cannot be
    /// validated, and for connectors, which were validated when they were planned.
    pub(super) fn send(
        &self,
        client: &mut BlockingClient,
        only_validate: bool,
    ) -> anyhow::Result<()> {
        Ok(match &self.action {
            Action::Subject(change) => return Ok(change.send(only_validate)?),
            Action::Job(_) | Action::Connector(_) | Action::User(_) if only_validate => Ok(()),
            Action::User(change) => change.send(client),
            Action::Connector(change) => return Ok(change.send()?),
            Action::Job(change) => return Ok(change.send()?),
            Action::Link(change) => {
                block_on(client.alter_link(&change.name, &change.changes, only_validate))
            }
            Action::CreateTopic(topic) => block_on(client.create_topic(topic, only_validate)),
            Action::AddPartitions(name, count) => {
                block_on(client.add_partitions(name, *count, only_validate))
            }
            Action::AlterConfigs(resource, changes) => {
                block_on(client.alter_resource_configs(resource, changes, only_validate))
            }
            Action::AlterQuotas(entity, limits) => {
                block_on(client.alter_quotas(entity, limits, only_validate))
            }
            Action::DeleteTopic(_) | Action::AddAcl(_) | Action::RemoveAcl(_) if only_validate => {
                Ok(())
            }
            Action::DeleteTopic(name) => block_on(client.delete_topic(name)),
            Action::AddAcl(acl) => block_on(client.add_acls(std::slice::from_ref(acl))),
            Action::RemoveAcl(acl) => block_on(client.remove_acls(std::slice::from_ref(acl))),
        }?)
    }
}
