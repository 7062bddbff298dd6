//! The *spec*: the desired state that a file for `tailwater apply` describes.
//!
//! [`Spec::new`] converts the parsed YAML, and checks it as far as that is possible without a
//! cluster. It collects every [`Problem`] instead of stopping at the first, so that the user can
//! fix them all at once. A section is *managed* if the file has it. `apply` leaves the other
//! sections alone.

use std::collections::BTreeMap;

use tailwater_analytics_api::{JobKind, JobSpec};
use tailwater_client::security::{Acl, NamePattern, Permission};
use tailwater_client::{ConfigResource, QuotaEntity};
use tailwater_terminal::Usage;

use super::file::{
    AclEntry, ClusterFile, ConnectorEntries, DEFAULT, LinkEntries, Pattern, QuotaEntry, Scalar,
    TopicEntry, Values,
};
use super::jobs;
use super::origin::Origin;
use super::schemas::{self, SubjectSpec};
use super::users::{self, UserSpecs};
use crate::{acls, configs, quotas};

/// A reason why the file cannot be applied.
#[derive(Debug)]
pub(super) struct Problem {
    /// The keys and indexes that lead to the entry in the file. Empty if the file has no such
    /// entry.
    pub(super) path: Vec<String>,
    pub(super) message: String,
}

impl Problem {
    pub(super) fn new(path: &[&str], message: String) -> Self {
        Self {
            path: to_path(path),
            message,
        }
    }
}

pub(super) fn to_path(parts: &[&str]) -> Vec<String> {
    parts.iter().map(|part| (*part).to_owned()).collect()
}

/// Quota values by Kafka's name for the quota.
pub(super) type Limits = BTreeMap<String, f64>;

/// The desired state. A section that is `None` is not managed.
#[derive(Debug, Default)]
pub(super) struct Spec {
    /// Whether the file comes from a remote or untrusted caller ([`Origin::Remote`]).
    pub(super) is_remote: bool,
    pub(super) topics: Option<BTreeMap<String, TopicEntry>>,
    pub(super) brokers: Option<BTreeMap<ConfigResource, Values>>,
    pub(super) users: Option<UserSpecs>,
    pub(super) acls: Option<Vec<Acl>>,
    /// The entities in the order of the file. The parts of an entity are sorted.
    pub(super) quotas: Option<Vec<(QuotaEntity, Limits)>>,
    pub(super) links: Option<LinkEntries>,
    /// Each subject comes after the subjects that it references.
    pub(super) schemas: Option<Vec<SubjectSpec>>,
    /// The jobs of each kind that is managed.
    pub(super) jobs: Vec<(JobKind, Vec<JobSpec>)>,
    pub(super) connectors: Option<ConnectorEntries>,
}

/// Returns whether the brokers own the topic, so that a file cannot manage it.
pub(super) fn is_broker_topic(name: &str) -> bool {
    name.starts_with("__")
}

impl Spec {
    /// Checks a file. Returns all of its problems, if there are any.
    pub(super) fn new(file: ClusterFile, origin: Origin<'_>) -> Result<Self, Vec<Problem>> {
        let directory = origin.directory();
        let mut problems = Vec::new();
        for (name, topic) in file.topics.iter().flatten() {
            check_topic(name, topic, &mut problems);
        }

        // Parse every section, and collect the problems of all sections.
        let sections = [
            (JobKind::Sink, file.sinks),
            (JobKind::Index, file.indexes),
            (JobKind::Transform, file.transforms),
            (JobKind::View, file.views),
            (JobKind::Cdc, file.cdc),
            (JobKind::Pipeline, file.pipelines),
        ];
        let jobs = sections.into_iter().filter_map(|(kind, all)| {
            Some((kind, jobs::parse(kind, all?, directory, &mut problems)))
        });
        let spec = Self {
            jobs: jobs.collect(),
            is_remote: directory.is_none(),
            users: file
                .users
                .map(|all| users::parse(all, origin, &mut problems)),
            connectors: file.connectors,
            links: file.links,
            topics: file.topics,
            brokers: file.brokers.map(|all| parse_brokers(all, &mut problems)),
            acls: file.acls.map(|all| parse_acls(&all, &mut problems)),
            quotas: file.quotas.map(|all| parse_quotas(&all, &mut problems)),
            schemas: file
                .schemas
                .map(|all| schemas::parse(all, directory, &mut problems)),
        };

        if spec.manages_nothing() {
            let message = "the file has no topics, brokers, users, acls, quotas, links, schemas, \
                           sinks, indexes, transforms, pipelines, views, cdc or connectors: start \
                           with `tailwater apply export`";
            problems.push(Problem::new(&[], message.to_owned()));
        }
        if problems.is_empty() {
            Ok(spec)
        } else {
            Err(problems)
        }
    }

    /// Returns whether the file has none of the sections.
    fn manages_nothing(&self) -> bool {
        self.topics.is_none()
            && self.brokers.is_none()
            && self.users.is_none()
            && self.acls.is_none()
            && self.quotas.is_none()
            && self.links.is_none()
            && self.schemas.is_none()
            && self.jobs.is_empty()
            && self.connectors.is_none()
    }
}

fn check_topic(name: &str, topic: &TopicEntry, problems: &mut Vec<Problem>) {
    if is_broker_topic(name) {
        let message = format!("topic {name} is internal: remove it from the file");
        problems.push(Problem::new(&["topics", name], message));
    }

    let counts = [
        ("partitions", topic.partitions),
        (
            "replication_factor",
            topic.replication_factor.map(i32::from),
        ),
    ];
    for (key, count) in counts {
        if count.is_some_and(|count| count < 1) {
            let message = format!("{key} must be at least 1");
            problems.push(Problem::new(&["topics", name, key], message));
        }
    }
}

fn parse_brokers(
    all: BTreeMap<Scalar, Values>,
    problems: &mut Vec<Problem>,
) -> BTreeMap<ConfigResource, Values> {
    let mut brokers = BTreeMap::new();
    for (Scalar(name), values) in all {
        for key in values.keys().filter(|key| configs::is_secret(key)) {
            let message = format!(
                "{key} is a secret, which cannot be compared: use `tailwater configs set \
                 {key}=file:PATH`"
            );
            problems.push(Problem::new(&["brokers", &name, key], message));
        }

        let resource = match name.parse::<i32>() {
            Ok(id) if id.to_string() == name => ConfigResource::Broker(id),
            _ if name == DEFAULT => ConfigResource::ClusterDefault,
            _ => {
                let message =
                    format!("invalid broker `{name}`: expected a broker ID or `{DEFAULT}`");
                problems.push(Problem::new(&["brokers", &name], message));
                continue;
            }
        };
        brokers.insert(resource, values);
    }
    brokers
}

fn parse_acls(entries: &[AclEntry], problems: &mut Vec<Problem>) -> Vec<Acl> {
    let mut all = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        match parse_acl_entry(entry) {
            Ok(acls) => all.extend(acls),
            Err(Usage(message)) => {
                problems.push(Problem::new(&["acls", &index.to_string()], message))
            }
        }
    }
    all
}

fn parse_acl_entry(entry: &AclEntry) -> Result<Vec<Acl>, Usage> {
    // With an explicit pattern, the name is taken literally, including a trailing `*`.
    let mut resource = acls::resource(&entry.resource)?;
    if let Some(pattern) = entry.pattern {
        resource.pattern = match pattern {
            Pattern::Literal => NamePattern::Literal,
            Pattern::Prefixed => NamePattern::Prefixed,
        };
        if let Some((kind, name)) = entry.resource.split_once(':')
            && kind != "mqtt"
        {
            name.clone_into(&mut resource.name);
        }
    }

    if entry.principal.is_empty() || entry.allow.len() + entry.deny.len() == 0 {
        return Err(Usage(
            "an ACL needs a principal, and operations in `allow` or `deny`".to_owned(),
        ));
    }

    let host = entry.host.as_deref().unwrap_or("*");
    let mut all = Vec::new();
    for (permission, words) in [
        (Permission::Allow, &entry.allow),
        (Permission::Deny, &entry.deny),
    ] {
        for word in words {
            all.push(acls::new_acl(
                &entry.principal,
                host,
                permission,
                acls::operation(word)?,
                &resource,
            ));
        }
    }
    acls::check_mqtt_rules(&all)?;
    Ok(all)
}

fn parse_quotas(entries: &[QuotaEntry], problems: &mut Vec<Problem>) -> Vec<(QuotaEntity, Limits)> {
    let mut all: Vec<(QuotaEntity, Limits)> = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let index = index.to_string();
        // The parts are listed in sorted order, so that entities can be compared.
        let parts = [
            ("client-id", &entry.client_id),
            ("ip", &entry.ip),
            ("user", &entry.user),
        ];

        // The name `default` is the default entity, which has no name in the protocol. A leading
        // `=` makes a name literal, as in `=default`.
        let entity = parts.into_iter().filter_map(|(kind, name)| {
            let name = name.as_deref()?;
            let literal =
                (name != DEFAULT).then(|| name.strip_prefix('=').unwrap_or(name).to_owned());
            Some((kind.to_owned(), literal))
        });
        let entity: QuotaEntity = entity.collect();

        if entity.is_empty() {
            problems.push(Problem::new(
                &["quotas", &index],
                "a quota needs a user, client_id or ip".to_owned(),
            ));
        } else if all.iter().any(|(earlier, _)| *earlier == entity) {
            let message = format!("{} is listed twice", quotas::format_entity(&entity));
            problems.push(Problem::new(&["quotas", &index], message));
        }

        // Parse the limits. A valid limit continues the loop, and any other outcome is a problem.
        let mut limits = Limits::new();
        for (name, Scalar(value)) in &entry.limits {
            let message = match quotas::parse_quota(&format!("{name}={value}")) {
                Ok((key, Some(value))) if value > 0.0 => match limits.insert(key, value) {
                    None => continue,
                    Some(_) => format!("quota {name} is also listed under its other name"),
                },
                Ok(_) => format!(
                    "quota {name} must be greater than 0; to remove it, delete the line and use \
                     --prune"
                ),
                Err(Usage(message)) => message,
            };
            problems.push(Problem::new(&["quotas", &index, "limits", name], message));
        }
        all.push((entity, limits));
    }
    all
}
