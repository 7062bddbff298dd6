//! `apply export`: prints a YAML file that describes the cluster, so that applying the file changes
//! nothing.
//!
//! [`run`] reads each section from the brokers, the schema registry or the analytics service, whose
//! long-running tasks are called *jobs*. A service is *named* if the user gave its URL, and is
//! otherwise only assumed to run on this host. An error of a named service fails the export. An
//! error of an assumed service only omits its sections.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use tailwater_analytics_api::{AnalyticsClient, AnalyticsError, JOBS_TOPIC, JobKind};
use tailwater_client::security::{Acl, NamePattern, Permission};
use tailwater_client::{ConfigResource, DescribedConfigs, QuotaEntity};
use tailwater_schema::{RegistryClient, RegistryError};
use tailwater_security::is_reserved_topic;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::{TerminalSafe, notice};

use super::file::{
    AclEntry, ClusterFile, ConnectorEntries, DEFAULT, JobEntries, Pattern, QuotaEntry, Scalar,
    TopicEntry, Values,
};
use super::spec::Limits;
use super::state::{ApplyScope, ClusterState, fenced_broker_warnings, is_secret, managed_values};
use super::{jobs, links, schemas, users};
use crate::{acls, quotas};

/// The default topic of the schema registry.
const SCHEMAS_TOPIC: &str = "_schemas";

/// The sections of the file that define jobs.
#[derive(Default)]
pub(super) struct JobSections {
    sinks: Option<JobEntries>,
    indexes: Option<JobEntries>,
    transforms: Option<JobEntries>,
    views: Option<JobEntries>,
    cdc: Option<JobEntries>,
    pipelines: Option<JobEntries>,
}

/// Prints the file. `jobs` is `None` if no analytics service was found. `is_named` tells whether
/// the user has named the registry. If not, a failing registry is skipped.
pub(super) fn run(
    client: &mut BlockingClient,
    registry: Option<&RegistryClient>,
    is_named: bool,
    jobs: Option<JobSections>,
    connectors: Option<ConnectorEntries>,
    is_json: bool,
) -> anyhow::Result<()> {
    let state = ClusterState::read(client, None, &ApplyScope::Cluster)?;

    // Warn of whatever the file will lack. A service's internal topic shows that the cluster uses
    // that service.
    let schemas = match registry.map(schemas::export).transpose() {
        Ok(None) | Err(RegistryError::Unreachable(_)) if !is_named => {
            if state.topics.contains_key(SCHEMAS_TOPIC) {
                notice!(
                    "warning: schemas are not exported; name the registry with --registry-url URL"
                );
            }
            None
        }
        Err(error) if !is_named => {
            notice!(
                "warning: schemas are not exported: {error}; name the registry with \
                 --registry-url URL"
            );
            None
        }
        schemas => schemas?.filter(|all| !all.is_empty()),
    };
    if jobs.is_none() && state.topics.contains_key(JOBS_TOPIC) {
        notice!(
            "warning: jobs and connectors are not exported; name the service with --analytics-url \
             URL"
        );
    }
    let JobSections {
        sinks,
        indexes,
        transforms,
        views,
        cdc,
        pipelines,
    } = jobs.unwrap_or_default();
    for warning in fenced_broker_warnings(client)? {
        notice!("warning: {warning}");
    }

    // Omit the topics that the file must not manage: the topics of services and jobs, and the
    // mirrors that links copy from other clusters.
    let mirrors = links::mirrors(client)?;
    let topics = state
        .topics
        .iter()
        .filter(|(name, _)| !is_reserved_topic(name) && !mirrors.contains(*name))
        .map(|(name, topic)| {
            let entry = TopicEntry {
                partitions: Some(topic.partitions),
                replication_factor: Some(topic.replication_factor),
                configs: values(&ConfigResource::Topic(name.clone()), &topic.configs),
            };
            (name.clone(), entry)
        });
    let brokers = state.brokers.iter().map(|(resource, entries)| {
        let name = match resource {
            ConfigResource::Broker(id) => id.to_string(),
            _ => DEFAULT.to_owned(),
        };
        (Scalar(name), values(resource, entries))
    });
    let quotas = state
        .quotas
        .iter()
        .map(|(entity, limits)| quota_entry(entity, limits));

    let file = ClusterFile {
        topics: Some(topics.collect()),
        brokers: Some(brokers.filter(|(_, values)| !values.is_empty()).collect()),
        users: users::export(client)?,
        acls: state.acls.as_ref().map(acl_entries),
        quotas: Some(quotas.collect()),
        links: links::export(client)?,
        schemas,
        sinks,
        indexes,
        transforms,
        views,
        cdc,
        pipelines,
        connectors,
    };

    let text = if is_json {
        serde_json::to_string(&file)? + "\n"
    } else {
        serde_yaml_ng::to_string(&file)?
    };
    Ok(TerminalSafe::stdout(std::io::stdout().lock()).write_all(text.as_bytes())?)
}

/// Returns the jobs of each kind, or `None` if no service that runs jobs is found. If the service
/// fails and the user has not named it, the jobs are skipped.
pub(super) fn job_sections(
    service: Option<&AnalyticsClient>,
    is_named: bool,
) -> Result<Option<JobSections>, AnalyticsError> {
    let sections = service.map(|service| {
        Ok(JobSections {
            sinks: jobs::export(service, JobKind::Sink)?,
            indexes: jobs::export(service, JobKind::Index)?,
            transforms: jobs::export(service, JobKind::Transform)?,
            views: jobs::export(service, JobKind::View)?,
            cdc: jobs::export(service, JobKind::Cdc)?,
            pipelines: jobs::export(service, JobKind::Pipeline)?,
        })
    });

    match sections {
        // With status 501, the service runs no jobs.
        None | Some(Err(AnalyticsError::Rejected { status: 501, .. })) => Ok(None),
        Some(Err(AnalyticsError::Unreachable(_))) if !is_named => Ok(None),
        Some(Err(error)) if !is_named => {
            notice!(
                "warning: jobs are not exported: {error}; name the service with --analytics-url \
                 URL"
            );
            Ok(Some(JobSections::default()))
        }
        Some(sections) => sections.map(Some),
    }
}

/// Returns the values that `apply` manages for a resource, and reports each omitted secret.
fn values(resource: &ConfigResource, entries: &DescribedConfigs) -> Values {
    for (key, entry) in entries {
        if entry.is_override && is_secret(resource, key, entry) {
            notice!("omitted the secret {key} of {resource}");
        }
    }
    let managed = managed_values(resource, entries).into_iter();
    managed
        .map(|(key, value)| (key.to_owned(), Scalar(value.to_owned())))
        .collect()
}

/// Groups ACLs by principal, resource and host.
fn acl_entries(all: &BTreeSet<Acl>) -> Vec<AclEntry> {
    let mut entries = BTreeMap::new();
    for acl in all {
        let key = (
            &acl.principal,
            acl.resource,
            &acl.name,
            acl.pattern,
            &acl.host,
        );
        let entry = entries.entry(key).or_insert_with(|| acl_entry(acl));
        let operations = match acl.permission {
            Permission::Allow => &mut entry.allow,
            Permission::Deny => &mut entry.deny,
        };
        operations.push(acl.operation.name().to_lowercase());
    }
    entries.into_values().collect()
}

/// Returns an entry for an ACL's principal, resource and host, without operations.
fn acl_entry(acl: &Acl) -> AclEntry {
    let resource = acls::format_resource(acl);
    // The short form cannot express, for example, a literal name that ends with `*`.
    let is_exact = acls::resource(&resource).is_ok_and(|parsed| parsed.pattern == acl.pattern);
    let pattern = match acl.pattern {
        NamePattern::Literal => Pattern::Literal,
        NamePattern::Prefixed => Pattern::Prefixed,
    };
    AclEntry {
        principal: acl.principal.to_string(),
        resource,
        pattern: (!is_exact).then_some(pattern),
        host: (&*acl.host != "*").then(|| acl.host.to_string()),
        allow: Vec::new(),
        deny: Vec::new(),
    }
}

fn quota_entry(entity: &QuotaEntity, limits: &Limits) -> QuotaEntry {
    let name = |kind: &str| {
        let (_, name) = entity.iter().find(|(other, _)| other == kind)?;
        Some(match name {
            None => DEFAULT.to_owned(),
            // Escape a literal name that would be read as the default entity or as an escaped name.
            Some(name) if name == DEFAULT || name.starts_with('=') => format!("={name}"),
            Some(name) => name.clone(),
        })
    };
    let limits = limits.iter().map(|(key, value)| {
        (
            quotas::short_name(key).to_owned(),
            Scalar(value.to_string()),
        )
    });
    QuotaEntry {
        user: name("user"),
        client_id: name("client-id"),
        ip: name("ip"),
        limits: limits.collect(),
    }
}
