//! Sets up the SASL user and the ACLs for the *services*, which run beside the broker as Kafka
//! clients and keep their state in topics.
//!
//! Three services need such a user: the schema registry, the MQTT gateway, and `analytics`, which
//! runs its users' background *jobs*. With `--secure`, [`prepare`] generates the user. With
//! `--services-user`, the operator names it. In both cases [`acls`] lists its permissions.

use std::io;

use tailwater_security::tls::Secret;
use tailwater_security::{Acl, CLUSTER_NAME, NamePattern, Operation, Permission, ResourceType};
use tailwater_server::FirstUser;
use tailwater_settings::Settings;

use super::{SERVICES_PASSWORD, SecureDir, TOKEN_SECRET, put_unless_set};

pub(super) const USER: &str = "tailwater-services";
pub(super) const TOKEN_SECRET_KEY: &str = "delegation.token.secret.key";
const EDGE_CLIENT_CONFIG: &str = "edge-client-config";
const TOPIC_OPERATIONS: &[Operation] = &[
    Operation::Create,
    Operation::Read,
    Operation::Write,
    Operation::DescribeConfigs,
];

/// The prefix of the MQTT gateway's transactional IDs and groups.
const MQTT_PREFIX: &str = "tailwater-mqtt.";

/// The operations that a service may perform on one resource.
#[derive(Clone, Copy)]
struct Grant<'a> {
    service: &'static str,
    resource: ResourceType,
    name: &'a str,
    operations: &'static [Operation],
}

/// What each service may do. The MQTT gateway also gets the Kafka topics in `services-routes`,
/// which maps MQTT topics to Kafka topics.
const GRANTS: [Grant<'static>; 8] = [
    Grant {
        service: "registry",
        resource: ResourceType::Topic,
        name: "_schemas",
        operations: TOPIC_OPERATIONS,
    },
    Grant {
        service: "registry",
        resource: ResourceType::TransactionalId,
        name: "tailwater-registry-_schemas",
        operations: &[Operation::Write],
    },
    Grant {
        service: "analytics",
        resource: ResourceType::Topic,
        name: "_tailwater_jobs",
        operations: TOPIC_OPERATIONS,
    },
    Grant {
        service: "analytics",
        resource: ResourceType::User,
        name: "*",
        operations: &[Operation::CreateTokens],
    },
    Grant {
        service: "mqtt",
        resource: ResourceType::Topic,
        name: "_tailwater_mqtt",
        operations: TOPIC_OPERATIONS,
    },
    Grant {
        service: "mqtt",
        resource: ResourceType::TransactionalId,
        name: MQTT_PREFIX,
        operations: &[Operation::Write],
    },
    Grant {
        service: "mqtt",
        resource: ResourceType::Group,
        name: MQTT_PREFIX,
        operations: &[Operation::Read, Operation::Delete, Operation::AlterConfigs],
    },
    // The gateway reads the MQTT rules, which are ACLs.
    Grant {
        service: "mqtt",
        resource: ResourceType::Cluster,
        name: CLUSTER_NAME,
        operations: &[Operation::Describe],
    },
];

/// Enables delegation tokens, because analytics jobs log in with them. Also writes a client
/// properties file for the enabled services that have none.
///
/// Returns the user in that file and its ACLs, which the broker must create, or `None` if no
/// service needs the file.
pub(super) fn prepare(
    secure: &SecureDir,
    settings: &mut Settings,
) -> io::Result<Option<(FirstUser, Vec<Acl>)>> {
    // Every node needs the token secret, including a node that runs no service.
    put_unless_set(settings, TOKEN_SECRET_KEY, secure.secret(TOKEN_SECRET)?);

    // The edge service applies whatever its fleet's file declares, so no fixed ACLs would do.
    if enabled(settings).any(|name| name == "edge") && !settings.is_set(EDGE_CLIENT_CONFIG) {
        let file = secure.dir.join("client.properties").display().to_string();
        put_unless_set(settings, EDGE_CLIENT_CONFIG, file);
        let reason = "the fleet's administrators act as this site's admin user; to limit them, \
                      name the properties file of another user";
        settings.warn(EDGE_CLIENT_CONFIG, reason);
    }

    // Only the services without their own client configuration get the generated user.
    let config_key = |service: &str| format!("{service}-client-config");
    let mut services = with_own_user(settings);
    services.retain(|service| !settings.is_set(&config_key(service)));
    if services.is_empty() {
        return Ok(None);
    }

    let file = secure.dir.join("services.properties");
    let password = secure.secret(SERVICES_PASSWORD)?;
    let properties = format!(
        "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\nsasl.username={USER}\nsasl.password={password}\n"
    );
    super::write(&file, &properties, super::SECRET_MODE)?;
    for service in &services {
        put_unless_set(settings, &config_key(service), file.display().to_string());
    }

    let user = FirstUser {
        name: USER.to_owned(),
        password: Secret(password),
    };
    Ok(Some((user, acls(USER, &services, settings))))
}

/// Returns the names of the enabled services.
pub(super) fn enabled(settings: &Settings) -> impl Iterator<Item = &str> {
    let names = settings.value("services").map(|(names, _)| names);
    names
        .into_iter()
        .flat_map(|names| names.split(','))
        .map(str::trim)
}

/// Returns the enabled services that need a Kafka user.
pub(crate) fn with_own_user(settings: &Settings) -> Vec<&'static str> {
    let mut services = Vec::from(GRANTS.map(|grant| grant.service));
    services.dedup();
    services.retain(|service| enabled(settings).any(|name| name == *service));
    services
}

/// Returns the ACLs with which `user` can run `services`.
pub(crate) fn acls(user: &str, services: &[&str], settings: &Settings) -> Vec<Acl> {
    let routes = settings.value("services-routes");
    let routes = routes.map_or("", |(routes, _)| routes);
    let mut grants = GRANTS.to_vec();
    // Each route ends in `=TOPIC`.
    for (_, topic) in routes.split(',').filter_map(|route| route.rsplit_once('=')) {
        grants.push(Grant {
            service: "mqtt",
            resource: ResourceType::Topic,
            name: topic.trim(),
            operations: TOPIC_OPERATIONS,
        });
    }
    grants.retain(|grant| services.contains(&grant.service));

    let mut acls = Vec::new();
    for grant in grants {
        let pattern = match grant.name {
            MQTT_PREFIX => NamePattern::Prefixed,
            _ => NamePattern::Literal,
        };
        acls.extend(grant.operations.iter().map(|&operation| Acl {
            resource: grant.resource,
            pattern,
            name: grant.name.into(),
            principal: format!("User:{user}").into(),
            host: "*".into(),
            operation,
            permission: Permission::Allow,
        }));
    }
    acls
}
