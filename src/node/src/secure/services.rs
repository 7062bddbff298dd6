//! Sets up the SASL user and the ACLs for the *services*, which run beside the broker as Kafka
//! clients and keep their state in topics.
//!
//! Three services need such a user: the schema registry, the MQTT gateway, and `analytics`, which
//! runs its users' background *jobs*. With `--secure`, [`prepare`] generates the user. With
//! `--services-user`, the operator names it. In both cases [`acls`] lists its permissions.

use std::path::Path;
use std::{fs, io};

use tailwater_security::tls::Secret;
use tailwater_security::{
    Acl, CLUSTER_NAME, NamePattern, Operation, Permission, ResourceType, Token, base64,
};
use tailwater_server::FirstUser;
use tailwater_settings::{Settings, Source};

const USER: &str = "tailwater-services";
const TOKEN_SECRET: &str = "delegation.token.secret.key";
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
///
/// The secrets must be the same on all nodes of a cluster. They are therefore derived from the CA's
/// key, which the nodes already share.
pub(super) fn prepare(
    dir: &Path,
    settings: &mut Settings,
) -> io::Result<Option<(FirstUser, Vec<Acl>)>> {
    let key = fs::read_to_string(dir.join("ca-key.pem"))?;
    let derive = |purpose| base64(&Token::hmac(purpose, key.trim())[..24]);
    let source = || Source::Flag("--secure".to_owned());

    // Every node needs the token secret, including a node that runs no service.
    if settings.value(TOKEN_SECRET).is_none() {
        settings.put(TOKEN_SECRET, derive(TOKEN_SECRET), source());
    }

    // Only the services without their own client configuration get the generated user.
    let config_key = |service: &str| format!("{service}-client-config");
    let mut services = with_own_user(settings);
    services.retain(|service| !settings.is_set(&config_key(service)));
    if services.is_empty() {
        return Ok(None);
    }

    let file = dir.join("services.properties");
    let password = derive(USER);
    let properties = format!(
        "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\nsasl.username={USER}\nsasl.password={password}\n"
    );
    super::write(&file, &properties, super::SECRET_MODE)?;
    for service in &services {
        settings.put(&config_key(service), file.display().to_string(), source());
    }

    let user = FirstUser {
        name: USER.to_owned(),
        password: Secret(password),
    };
    Ok(Some((user, acls(USER, &services, settings))))
}

/// Returns the enabled services that need a Kafka user.
pub(crate) fn with_own_user(settings: &Settings) -> Vec<&'static str> {
    let enabled = settings.value("services").map_or("", |(names, _)| names);
    let mut services = Vec::from(GRANTS.map(|grant| grant.service));
    services.dedup();
    services.retain(|service| enabled.split(',').any(|name| name.trim() == *service));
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
