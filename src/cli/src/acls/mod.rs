//! `acls`: lists, adds and removes ACLs.
//!
//! A resource is written as `topic:orders` (literal), `topic:orders-*` (prefix) or `topic:*`
//! (wildcard). `mqtt:devices/%u/#` is an MQTT rule, which is stored as a topic ACL with that name.
//! The flags of kafka-acls and rpk are accepted too, and are translated in the module
//! `kafka_flags`. `remove` reads all ACLs, prints the matching ones, and with `--execute` deletes
//! exactly those.

mod kafka_flags;

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_client::block_on;
use tailwater_client::security::{
    Acl, AclError, MQTT_RULE_PREFIX, NamePattern, Operation, Permission, ResourceType,
};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::Column;
use tailwater_terminal::{Usage, notice};

use self::kafka_flags::{EntryFlags, ResourceFlags};
use super::dry_run::Execute;
use super::output::ClusterArgs;

/// The `acls` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Acls {
    /// List ACLs
    #[command(aliases = ["ls", "describe"])]
    List(List),
    /// Add ACLs that allow operations on a resource
    Allow(Entry),
    /// Add ACLs that deny operations on a resource, overriding any that allow them
    Deny(Entry),
    /// Add ACLs, with the flags of kafka-acls and rpk
    #[command(alias = "create")]
    Add(Add),
    /// Remove a principal's allow and deny ACLs, optionally only for some operations or one
    /// resource
    #[command(alias = "delete")]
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
    resources: ResourceFlags,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Entry {
    /// User name, User:* for all users, or Role:NAME
    #[arg(value_name = "PRINCIPAL")]
    principal_name: String,
    /// Comma-separated operations: read, write, create, delete, alter, describe, all, ... For MQTT,
    /// publish and subscribe
    operations: String,
    /// Resource: topic:orders, topic:orders-*, group:*, cluster, transactional-id:NAME,
    /// user:User:NAME for delegation tokens, or an MQTT topic filter such as mqtt:devices/%u/#
    resource: String,
    /// Client IP address that the ACLs apply to
    #[arg(long, default_value = "*")]
    host: String,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    #[command(flatten)]
    flags: EntryFlags,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// User name, User:* or Role:NAME
    #[arg(value_name = "PRINCIPAL", required_unless_present_any = ["allow_principal", "deny_principal"])]
    principal_name: Option<String>,
    /// Only remove the ACLs for these comma-separated operations, for this resource, or for both,
    /// as in `write topic:orders`
    #[arg(value_name = "OPERATIONS|RESOURCE")]
    selectors: Vec<String>,
    #[command(flatten)]
    flags: EntryFlags,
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
pub(super) fn principal(principal_name: &str) -> String {
    if principal_name.contains(':') {
        principal_name.to_owned()
    } else {
        format!("User:{principal_name}")
    }
}

/// The resources that an ACL applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Resource {
    pub(super) kind: ResourceType,
    pub(super) pattern: NamePattern,
    pub(super) name: String,
}

/// Makes `DescribeConfigs`, `describe-configs` and `DESCRIBE_CONFIGS` equal.
fn normalize(word: &str) -> String {
    word.trim().to_uppercase().replace(['-', '_'], "")
}

/// Parses the name of an operation, in any case. `publish` and `subscribe` are MQTT's names for
/// `write` and `read`.
pub(super) fn operation(word: &str) -> Result<Operation, Usage> {
    match normalize(word).as_str() {
        "PUBLISH" => return Ok(Operation::Write),
        "SUBSCRIBE" => return Ok(Operation::Read),
        _ => {}
    }

    let all = || Operation::ALL.iter().copied();
    let found = all().find(|operation| normalize(operation.name()) == normalize(word));
    found.ok_or_else(|| {
        let names: Vec<_> = all()
            .map(|operation| operation.name().to_lowercase())
            .collect();
        Usage(format!(
            "unknown operation `{word}`: expected one of {}, or for MQTT publish or subscribe",
            names.join(", ")
        ))
    })
}

/// Builds an ACL for a principal that connects from `host`.
pub(super) fn new_acl(
    principal_name: &str,
    host: &str,
    permission: Permission,
    operation: Operation,
    Resource {
        kind,
        pattern,
        name,
    }: &Resource,
) -> Acl {
    Acl {
        resource: *kind,
        pattern: *pattern,
        name: name.as_str().into(),
        principal: principal(principal_name).into(),
        host: host.into(),
        operation,
        permission,
    }
}

/// Fails if an ACL is an MQTT rule that the gateway could not apply. Tailwater would reject it too,
/// but Apache Kafka would store it.
pub(super) fn check_mqtt_rules(acls: &[Acl]) -> Result<(), Usage> {
    for acl in acls {
        acl.check_mqtt_rule()
            .map_err(|error| Usage(format!("invalid ACL `{}`: {error}", format_acl(acl))))?;
    }
    Ok(())
}

/// Checks an ACL that is about to be created. If the user has chosen its pattern type explicitly, a
/// literal ID may end with `*`.
pub(super) fn check_new(acl: &Acl, has_explicit_pattern: bool) -> Result<(), AclError> {
    match acl.check_input() {
        Err(AclError::StarInLiteral(_)) if has_explicit_pattern => acl.check_matchable(),
        checked => checked,
    }
}

/// Formats an ACL like the arguments of `acls allow`: `allow User:alice read topic:orders`.
pub(super) fn format_acl(acl: &Acl) -> String {
    let permission = acl.permission.name().to_lowercase();
    let operation = acl.operation.name().to_lowercase();
    let text = format!(
        "{permission} {} {operation} {}",
        acl.principal,
        format_resource(acl)
    );
    match &*acl.host {
        "*" => text,
        host => format!("{text} from {host}"),
    }
}

/// Parses a resource such as `topic:orders-*`.
pub(super) fn resource(text: &str) -> Result<Resource, Usage> {
    if text.starts_with(MQTT_RULE_PREFIX) {
        return Ok(Resource {
            kind: ResourceType::Topic,
            pattern: NamePattern::Literal,
            name: text.to_owned(),
        });
    }

    let (kind, name) = text.split_once(':').unwrap_or((text, ""));
    let found = ResourceType::ALL
        .iter()
        .find(|candidate| normalize(candidate.name()) == normalize(kind));
    let kind = *found.ok_or_else(|| {
        Usage(format!(
            "invalid resource `{text}`: expected topic:NAME, group:NAME, transactional-id:NAME, \
             mqtt:FILTER or cluster"
        ))
    })?;

    // As in Kafka, the cluster resource has the fixed name `kafka-cluster`, and the wildcard is the
    // literal name `*`.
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
    Ok(Resource {
        kind,
        pattern,
        name: name.to_owned(),
    })
}

/// Formats an ACL's resource in the syntax that [`resource`] parses.
pub(super) fn format_resource(acl: &Acl) -> String {
    let kind = acl.resource.name().to_lowercase().replace('_', "-");
    match (acl.resource, acl.pattern) {
        (ResourceType::Cluster, _) => kind,
        (_, NamePattern::Prefixed) => format!("{kind}:{}*", acl.name),
        (_, NamePattern::Literal) if acl.mqtt_filter().is_some() => acl.name.to_string(),
        (_, NamePattern::Literal) => format!("{kind}:{}", acl.name),
    }
}

fn add(
    cluster_args: &ClusterArgs,
    name: &str,
    acls: &[Acl],
    has_explicit_pattern: bool,
) -> anyhow::Result<()> {
    for acl in acls {
        check_new(acl, has_explicit_pattern)
            .map_err(|error| Usage(format!("invalid ACL `{}`: {error}", format_acl(acl))))?;
    }

    cluster_args.change(name, |target| {
        let mut client = target.connect()?;
        block_on(client.add_acls(acls))?;
        for acl in acls {
            notice!("added ACL: {}", format_acl(acl));
        }
        warn_of_unknown_denied_users(&mut client, acls);
        Ok(true)
    })
}

/// Warns of deny ACLs for users without a password, in a cluster that has passwords. A misspelled
/// name would otherwise go unnoticed, because no request fails.
fn warn_of_unknown_denied_users(client: &mut BlockingClient, acls: &[Acl]) {
    let denials = acls.iter().filter(|acl| acl.permission == Permission::Deny);
    let mut names =
        BTreeSet::from_iter(denials.filter_map(|acl| acl.principal.strip_prefix("User:")));
    names.retain(|name| !matches!(*name, "*" | "ANONYMOUS"));
    if names.is_empty() {
        return;
    }

    let credentials = block_on(client.credentials()).unwrap_or_default();
    for name in names {
        let is_known = credentials.iter().any(|credential| credential.user == name);
        if !credentials.is_empty() && !is_known {
            notice!(
                "warning: `tailwater users list` has no user {name}; check the name, unless the \
                 user signs in with a certificate or OAuth"
            );
        }
    }
}

impl Entry {
    /// Rejects an ACL that was meant for MQTT, but would grant a Kafka topic.
    fn check_protocol(&self, resource: &Resource) -> Result<(), Usage> {
        let name = &resource.name;
        if resource.kind != ResourceType::Topic || name.starts_with(MQTT_RULE_PREFIX) {
            return Ok(());
        }

        let is_mqtt = |word| matches!(normalize(word).as_str(), "PUBLISH" | "SUBSCRIBE");
        if self.operations.split(',').any(is_mqtt) {
            return Err(Usage(
                "publish and subscribe apply to mqtt:FILTER; on a Kafka topic, use write and read"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    fn add(&self, permission: Permission) -> anyhow::Result<()> {
        let resource = resource(&self.resource)?;
        self.check_protocol(&resource)?;

        let acl = |word| {
            Ok(new_acl(
                &self.principal_name,
                &self.host,
                permission,
                operation(word)?,
                &resource,
            ))
        };
        let acls: Result<Vec<Acl>, Usage> = self.operations.split(',').map(acl).collect();
        add(&self.cluster_args, &self.resource, &acls?, false)
    }
}

/// The cluster's ACLs, divided by whether a command removes them.
struct Removal {
    removed: Vec<Acl>,
    kept: Vec<Acl>,
}

/// A selection of ACLs. An empty field matches any value.
#[derive(Default)]
struct Selection {
    principal: Option<String>,
    operations: Vec<Operation>,
    resources: Vec<Resource>,
}

impl Selection {
    fn matches(&self, acl: &Acl) -> bool {
        let is_on = |resource: &Resource| {
            acl.resource == resource.kind
                && acl.pattern == resource.pattern
                && *acl.name == *resource.name
        };

        let has_principal = self
            .principal
            .as_deref()
            .is_none_or(|name| name == &*acl.principal);
        let has_operation = self.operations.is_empty() || self.operations.contains(&acl.operation);
        let has_resource = self.resources.is_empty() || self.resources.iter().any(is_on);
        has_principal && has_operation && has_resource
    }
}

impl List {
    fn run(&self) -> anyhow::Result<()> {
        let mut selection = Selection {
            principal: self.of.as_deref().map(principal),
            resources: self.resources.resources(),
            ..Selection::default()
        };
        if let Some(text) = &self.on {
            selection.resources.push(resource(text)?);
        }

        self.cluster_args.show(&COLUMNS, |client| {
            let mut acls = block_on(client.acls())?;
            acls.retain(|acl| selection.matches(acl));
            warn_of_unmatchable(&acls);
            Ok(rows(&acls))
        })
    }
}

impl Remove {
    /// Splits the cluster's ACLs into the ACLs to remove and the ACLs to keep.
    fn select(&self, client: &mut BlockingClient) -> anyhow::Result<Removal> {
        // Without a PRINCIPAL argument, the flags describe the exact ACLs.
        let Some(name) = &self.principal_name else {
            let exact = self.flags.acls()?;
            let all = block_on(client.acls())?.into_iter();
            let (removed, kept) = all.partition(|acl| exact.contains(acl));
            return Ok(Removal { removed, kept });
        };

        let (operations, resources) = self.flags.filters()?;
        let mut selection = Selection {
            principal: Some(principal(name)),
            operations,
            resources,
        };

        // Each selector is either a resource or a list of operations.
        for selector in &self.selectors {
            if selector.contains(':') || normalize(selector) == "CLUSTER" {
                selection.resources.push(resource(selector)?);
            } else {
                for word in selector.split(',') {
                    selection.operations.push(operation(word)?);
                }
            }
        }

        let all = block_on(client.acls())?.into_iter();
        let (removed, kept) = all.partition(|acl| selection.matches(acl));
        Ok(Removal { removed, kept })
    }

    fn run(&self) -> anyhow::Result<()> {
        let mut removed = Vec::new();
        let mut kept = Vec::new();
        let client = self.cluster_args.query(&COLUMNS, |client| {
            Removal { removed, kept } = self.select(client)?;
            anyhow::ensure!(
                !removed.is_empty(),
                "no matching ACLs: see `tailwater acls list`. An ACL for `all` operations can \
                 only be removed as a whole"
            );
            Ok(rows(&removed))
        })?;
        let Some(mut client) = client else {
            return Ok(());
        };

        // Warn if a removal has no effect. For example, removing alice's `write` on a topic changes
        // nothing while she keeps `all` on that topic.
        for acl in kept.iter().filter(|acl| acl.operation == Operation::All) {
            let is_covered = |removal: &Acl| {
                Acl {
                    operation: Operation::All,
                    ..removal.clone()
                } == *acl
            };
            if removed.iter().any(is_covered) {
                notice!(
                    "warning: this ACL remains, and includes every operation: {}",
                    format_acl(acl)
                );
            }
        }

        if self.execute.is_confirmed() {
            block_on(client.remove_acls(&removed))?;
            for acl in &removed {
                notice!("removed ACL: {}", format_acl(acl));
            }
        }
        Ok(())
    }
}

/// Warns of the stored ACLs that no request can match, which other tools may have created.
fn warn_of_unmatchable(acls: &[Acl]) {
    for acl in acls {
        if let Err(error) = acl.check_matchable() {
            notice!("warning: `{}` matches nothing: {error}", format_acl(acl));
        }
    }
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
            Acls::Add(Add {
                flags,
                cluster_args,
            }) => {
                let acls = flags.acls()?;
                let name = acls.first().map(format_resource).unwrap_or_default();
                add(cluster_args, &name, &acls, flags.has_explicit_pattern())
            }
            Acls::List(list) => list.run(),
            Acls::Remove(remove) => remove.run(),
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
            "mqtt:devices/%u/#",
        ] {
            let Resource {
                kind: resource,
                pattern,
                name,
            } = resource(text).unwrap();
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
