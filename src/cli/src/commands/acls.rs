//! `acls`: lists, adds and removes ACLs. A resource is written as `topic:orders` (literal), `topic:orders-*` (prefix)
//! or `topic:*` (wildcard).

use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_client::block_on;
use tailwater_client::security::{Acl, NamePattern, Operation, Permission, ResourceType};

use super::Usage;
use super::dry_run::Execute;
use super::output::{ClusterArgs, Column};

/// The `acls` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Acls {
    /// List ACLs
    List(List),
    /// Add ACLs that allow operations on a resource
    Allow(Entry),
    /// Add ACLs that deny operations on a resource, overriding any that allow them
    Deny(Entry),
    /// Remove a principal's ACLs, both allow and deny
    Remove(Remove),
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only list ACLs of this user or role
    #[arg(long = "principal", value_name = "NAME")]
    of: Option<String>,
    /// Only list ACLs on this resource, such as topic:orders
    #[arg(long = "resource", value_name = "TYPE:NAME")]
    on: Option<String>,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Entry {
    /// User name, User:* for all users, or Role:NAME
    #[arg(value_name = "PRINCIPAL")]
    principal_name: String,
    /// Comma-separated operations: read, write, create, delete, alter, describe, all, ...
    operations: String,
    /// Resource: topic:orders, topic:orders-*, group:*, cluster or transactional-id:NAME
    resource: String,
    /// Client IP address that the ACLs apply to
    #[arg(long, default_value = "*")]
    host: String,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// User name, User:* or Role:NAME
    #[arg(value_name = "PRINCIPAL")]
    principal_name: String,
    /// Only remove ACLs on this resource
    resource: Option<String>,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const COLUMNS: [Column; 6] = [
    Column("principal", "user or role"),
    Column("permission", "allow or deny"),
    Column("operation", "operation that is allowed or denied"),
    Column("resource", "resource type and name"),
    Column("host", "client IP address, or * for any"),
    Column("pattern", "literal or prefixed"),
];

/// Adds the `User:` prefix to a name without a principal type.
fn principal(principal_name: &str) -> String {
    match principal_name.contains(':') {
        true => principal_name.to_owned(),
        false => format!("User:{principal_name}"),
    }
}

fn normalize(word: &str) -> String {
    word.trim().to_uppercase().replace('-', "_")
}

fn resource(text: &str) -> Result<(ResourceType, NamePattern, String), Usage> {
    let (kind, name) = text.split_once(':').unwrap_or((text, ""));
    let found = ResourceType::ALL
        .iter()
        .find(|of| of.name() == normalize(kind));
    let kind = *found.ok_or_else(|| {
        Usage(format!("invalid resource `{text}`: expected topic:NAME, group:NAME, transactional-id:NAME or cluster"))
    })?;
    let (pattern, name) = match (kind, name) {
        (ResourceType::Cluster, _) => (NamePattern::Literal, "kafka-cluster"),
        (_, "") => {
            return Err(Usage(format!(
                "resource `{text}` needs a name; use {text}:* for all"
            )));
        }
        (_, "*") => (NamePattern::Literal, "*"),
        (_, name) => match name.strip_suffix('*') {
            Some(prefix) => (NamePattern::Prefixed, prefix),
            None => (NamePattern::Literal, name),
        },
    };
    Ok((kind, pattern, name.to_owned()))
}

/// Formats an ACL's resource in the syntax that [`resource`] parses.
fn format_resource(acl: &Acl) -> String {
    let kind = acl.resource.name().to_lowercase().replace('_', "-");
    match (acl.resource, acl.pattern) {
        (ResourceType::Cluster, _) => kind,
        (_, NamePattern::Prefixed) => format!("{kind}:{}*", acl.name),
        (_, NamePattern::Literal) => format!("{kind}:{}", acl.name),
    }
}

impl Entry {
    fn add(&self, permission: Permission) -> anyhow::Result<()> {
        let (kind, pattern, name) = resource(&self.resource)?;
        let acl = |word: &str| {
            let found = Operation::ALL
                .iter()
                .find(|of| of.name() == normalize(word));
            let operation = *found.ok_or_else(|| {
                let all: Vec<_> = Operation::ALL
                    .iter()
                    .map(|of| of.name().to_lowercase())
                    .collect();
                Usage(format!(
                    "unknown operation `{word}`: expected one of {}",
                    all.join(", ")
                ))
            })?;
            Ok(Acl {
                resource: kind,
                pattern,
                name: name.as_str().into(),
                principal: principal(&self.principal_name).into(),
                host: self.host.as_str().into(),
                operation,
                permission,
            })
        };
        let acls: Result<Vec<Acl>, Usage> = self.operations.split(',').map(acl).collect();
        let acls = acls?;
        self.cluster_args.change(&self.resource, |target| {
            block_on(target.connect()?.add_acls(&acls))?;
            Ok(true)
        })
    }
}

fn filter_acls(
    all: Vec<Acl>,
    principal_name: Option<&str>,
    on: Option<&str>,
) -> Result<Vec<Acl>, Usage> {
    let principal_name = principal_name.map(principal);
    let on = on.map(resource).transpose()?;
    let is_picked = |acl: &Acl| {
        let is_on = |(kind, pattern, name): &(ResourceType, NamePattern, String)| {
            (acl.resource, acl.pattern, &*acl.name) == (*kind, *pattern, name.as_str())
        };
        principal_name
            .as_ref()
            .is_none_or(|principal_name| *principal_name == *acl.principal)
            && on.as_ref().is_none_or(is_on)
    };
    Ok(all.into_iter().filter(is_picked).collect())
}

fn rows(acls: &[Acl]) -> Vec<Vec<serde_json::Value>> {
    let row = |acl: &Acl| {
        let lower = |name: &str| json!(name.to_lowercase());
        vec![
            json!(&*acl.principal),
            lower(acl.permission.name()),
            lower(acl.operation.name()),
            json!(format_resource(acl)),
            json!(&*acl.host),
            lower(acl.pattern.name()),
        ]
    };
    acls.iter().map(row).collect()
}

impl Acls {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        match self {
            Acls::Allow(entry) => entry.add(Permission::Allow),
            Acls::Deny(entry) => entry.add(Permission::Deny),
            Acls::List(list) => list.cluster_args.show(&COLUMNS, |client| {
                let all = block_on(client.acls())?;
                Ok(rows(&filter_acls(
                    all,
                    list.of.as_deref(),
                    list.on.as_deref(),
                )?))
            }),
            Acls::Remove(remove) => {
                let mut removed = Vec::new();
                let client = remove.cluster_args.query(&COLUMNS, |client| {
                    let all = block_on(client.acls())?;
                    removed = filter_acls(
                        all,
                        Some(&remove.principal_name),
                        remove.resource.as_deref(),
                    )?;
                    if removed.is_empty() {
                        anyhow::bail!("no matching ACLs for {}", principal(&remove.principal_name));
                    }
                    Ok(rows(&removed))
                })?;
                if let Some(mut client) = client
                    && remove.execute.is_confirmed()
                {
                    block_on(client.remove_acls(&removed))?;
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_syntax_round_trips() {
        for text in [
            "topic:orders",
            "topic:orders-*",
            "topic:*",
            "cluster",
            "transactional-id:t",
        ] {
            let (resource, pattern, name) = resource(text).unwrap();
            let acl = Acl {
                resource,
                pattern,
                name: name.as_str().into(),
                principal: principal("a").into(),
                host: "*".into(),
                operation: Operation::Read,
                permission: Permission::Allow,
            };
            assert_eq!(format_resource(&acl), text);
        }
        for invalid in ["", "topic", "topic:", "table:t"] {
            assert!(resource(invalid).is_err(), "{invalid}");
        }
    }
}
