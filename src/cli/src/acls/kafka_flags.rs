//! Translates the flags of kafka-acls and rpk (Redpanda's command line) into ACLs.
//!
//! `acls add` and `acls remove` call [`EntryFlags::acls`], which returns one ACL for each
//! combination of the given resources, operations, principals and hosts. `acls list` uses only the
//! resource flags, as a filter.

use clap::{Args, ValueEnum};
use tailwater_client::security::{Acl, NamePattern, Operation, Permission, ResourceType};
use tailwater_terminal::Usage;

use super::{Resource, new_acl, operation};

const HEADING: &str = "Flags of kafka-acls and rpk";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PatternType {
    Literal,
    Prefixed,
}

/// The flags that name resources.
#[derive(Debug, Args)]
pub(super) struct ResourceFlags {
    /// Topic; may be repeated
    #[arg(long, value_delimiter = ',', help_heading = HEADING)]
    topic: Vec<String>,
    /// Consumer group; may be repeated
    #[arg(long, help_heading = HEADING)]
    group: Vec<String>,
    /// Transactional ID; may be repeated
    #[arg(long, value_name = "ID", help_heading = HEADING)]
    transactional_id: Vec<String>,
    /// The cluster
    #[arg(long, help_heading = HEADING)]
    cluster: bool,
    /// Whether these names are whole names or prefixes [default: literal]
    #[arg(long, value_enum, value_name = "TYPE", ignore_case = true, help_heading = HEADING)]
    resource_pattern_type: Option<PatternType>,
}

/// The flags that describe whole ACLs.
#[derive(Debug, Args)]
pub(super) struct EntryFlags {
    /// Principal whose operations are allowed; may be repeated
    #[arg(long, value_name = "PRINCIPAL", help_heading = HEADING)]
    allow_principal: Vec<String>,
    /// Principal whose operations are denied; may be repeated
    #[arg(long, value_name = "PRINCIPAL", help_heading = HEADING)]
    deny_principal: Vec<String>,
    /// Client IP address of --allow-principal [default: *]
    #[arg(long, value_name = "ADDRESS", requires = "allow_principal", help_heading = HEADING)]
    allow_host: Vec<String>,
    /// Client IP address of --deny-principal [default: *]
    #[arg(long, value_name = "ADDRESS", requires = "deny_principal", help_heading = HEADING)]
    deny_host: Vec<String>,
    /// Operation; may be repeated [default with --allow-principal or --deny-principal: the
    /// operation `all`]
    #[arg(long, value_delimiter = ',', help_heading = HEADING)]
    operation: Vec<String>,
    /// The operations of a producer: write, describe and create on topics, write and describe on
    /// transactional IDs
    #[arg(long, requires = "topic", conflicts_with = "operation", help_heading = HEADING)]
    producer: bool,
    /// The operations of a consumer: read and describe on topics, read on groups
    #[arg(long, requires_all = ["topic", "group"], conflicts_with = "operation", help_heading = HEADING)]
    consumer: bool,
    #[command(flatten)]
    resources: ResourceFlags,
}

impl ResourceFlags {
    pub(super) fn resources(&self) -> Vec<Resource> {
        let pattern = match self.resource_pattern_type {
            None | Some(PatternType::Literal) => NamePattern::Literal,
            Some(PatternType::Prefixed) => NamePattern::Prefixed,
        };

        let mut all = Vec::new();
        for (kind, names) in [
            (ResourceType::Topic, &self.topic),
            (ResourceType::Group, &self.group),
            (ResourceType::TransactionalId, &self.transactional_id),
        ] {
            all.extend(names.iter().map(|name| Resource {
                kind,
                pattern,
                name: name.clone(),
            }));
        }
        if self.cluster {
            all.push(Resource {
                kind: ResourceType::Cluster,
                pattern: NamePattern::Literal,
                name: "kafka-cluster".to_owned(),
            });
        }
        all
    }
}

impl EntryFlags {
    /// Returns whether `--resource-pattern-type` is given.
    pub(super) fn has_explicit_pattern(&self) -> bool {
        self.resources.resource_pattern_type.is_some()
    }

    fn named_operations(&self) -> Result<Vec<Operation>, Usage> {
        self.operation.iter().map(|word| operation(word)).collect()
    }

    /// Returns the operations that the flags select for a type of resource. The default is `All`.
    fn operations_on(&self, kind: ResourceType) -> Result<Vec<Operation>, Usage> {
        use Operation::{All, Create, Describe, Read, Write};
        let mut all = self.named_operations()?;
        match kind {
            ResourceType::Topic if self.producer => all.extend([Write, Describe, Create]),
            ResourceType::TransactionalId if self.producer => all.extend([Write, Describe]),
            _ => {}
        }
        match kind {
            ResourceType::Topic if self.consumer => all.extend([Read, Describe]),
            ResourceType::Group if self.consumer => all.push(Read),
            _ => {}
        }

        if all.is_empty() && (self.producer || self.consumer) {
            let kind = kind.name().to_lowercase();
            return Err(Usage(format!(
                "--producer or --consumer implies no operation on this {kind}: use --operation"
            )));
        }
        if all.is_empty() {
            all.push(All);
        }
        Ok(all)
    }

    /// Returns the ACLs that the flags describe. Fails if they describe none.
    pub(super) fn acls(&self) -> Result<Vec<Acl>, Usage> {
        // Combine every principal with each of its hosts.
        let any_host = vec!["*".to_owned()];
        let mut clients = Vec::new();
        for (permission, principals, hosts) in [
            (Permission::Allow, &self.allow_principal, &self.allow_host),
            (Permission::Deny, &self.deny_principal, &self.deny_host),
        ] {
            let hosts = if hosts.is_empty() { &any_host } else { hosts };
            for host in hosts {
                for principal in principals {
                    clients.push((principal, host, permission));
                }
            }
        }

        // Create one ACL for each resource, operation and client.
        let mut acls = Vec::new();
        for resource in self.resources.resources() {
            for operation in self.operations_on(resource.kind)? {
                for &(principal, host, permission) in &clients {
                    acls.push(new_acl(principal, host, permission, operation, &resource));
                }
            }
        }
        acls.sort_unstable();
        acls.dedup();

        if acls.is_empty() {
            Err(Usage(
                "specify --allow-principal or --deny-principal, and --topic, --group, \
                 --transactional-id or --cluster"
                    .to_owned(),
            ))
        } else {
            Ok(acls)
        }
    }

    /// Returns the operations and resources that narrow down the ACLs of a principal given as an
    /// argument.
    pub(super) fn filters(&self) -> Result<(Vec<Operation>, Vec<Resource>), Usage> {
        let has_principal = !self.allow_principal.is_empty() || !self.deny_principal.is_empty();
        if has_principal || self.producer || self.consumer {
            return Err(Usage(
                "a PRINCIPAL argument cannot be combined with --allow-principal, \
                 --deny-principal, --producer or --consumer"
                    .to_owned(),
            ));
        }
        Ok((self.named_operations()?, self.resources.resources()))
    }
}
