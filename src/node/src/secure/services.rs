//! The Kafka user with which the schema registry, the jobs and the MQTT gateway use their topics. It comes from
//! `--secure` or `--services-user`.

use std::path::Path;
use std::{fs, io};

use tailwater_security::tls::Secret;
use tailwater_security::{Acl, NamePattern, Operation, Permission, ResourceType, Token, base64};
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

/// What each service may do. The MQTT gateway also gets the topics of its routes.
const GRANTS: [(&str, ResourceType, &str, &[Operation]); 7] = [
    (
        "registry",
        ResourceType::Topic,
        "_schemas",
        TOPIC_OPERATIONS,
    ),
    (
        "registry",
        ResourceType::TransactionalId,
        "tailwater-registry-_schemas",
        &[Operation::Write],
    ),
    (
        "analytics",
        ResourceType::Topic,
        "_tailwater_jobs",
        TOPIC_OPERATIONS,
    ),
    (
        "analytics",
        ResourceType::User,
        "*",
        &[Operation::CreateTokens],
    ),
    (
        "mqtt",
        ResourceType::Topic,
        "_tailwater_mqtt",
        TOPIC_OPERATIONS,
    ),
    (
        "mqtt",
        ResourceType::TransactionalId,
        MQTT_PREFIX,
        &[Operation::Write],
    ),
    (
        "mqtt",
        ResourceType::Group,
        MQTT_PREFIX,
        &[Operation::Read, Operation::Delete, Operation::AlterConfigs],
    ),
];

/// Enables delegation tokens, which jobs log in with, and gives credentials to the enabled services that have none. Returns
/// their user and its ACLs, which the broker must create.
///
/// The secrets are derived from the CA's key, because all nodes of a cluster already share that.
pub(super) fn prepare(
    dir: &Path,
    settings: &mut Settings,
) -> io::Result<Option<(FirstUser, Vec<Acl>)>> {
    let key = fs::read_to_string(dir.join("ca-key.pem"))?;
    let derive = |purpose| base64(&Token::hmac(purpose, key.trim())[..24]);
    let source = || Source::Flag("--secure".to_owned());
    // Every node needs it, also one that runs no service.
    if settings.value(TOKEN_SECRET).is_none() {
        settings.put(TOKEN_SECRET, derive(TOKEN_SECRET), source());
    }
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
    super::write(&file, &properties, true)?;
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
    let mut services = Vec::from(GRANTS.map(|grant| grant.0));
    services.dedup();
    services.retain(|service| enabled.split(',').any(|name| name.trim() == *service));
    services
}

/// Returns the ACLs with which `user` can run `services`.
pub(crate) fn acls(user: &str, services: &[&str], settings: &Settings) -> Vec<Acl> {
    let routes = settings.value("services-routes");
    let routes = routes.map_or("", |(routes, _)| routes);
    let mut grants = GRANTS.to_vec();
    for (_, topic) in routes.split(',').filter_map(|route| route.rsplit_once('=')) {
        grants.push(("mqtt", ResourceType::Topic, topic.trim(), TOPIC_OPERATIONS));
    }
    grants.retain(|grant| services.contains(&grant.0));
    let mut acls = Vec::new();
    for (_, resource, name, operations) in grants {
        acls.extend(operations.iter().map(|&operation| Acl {
            resource,
            pattern: match name {
                MQTT_PREFIX => NamePattern::Prefixed,
                _ => NamePattern::Literal,
            },
            name: name.into(),
            principal: format!("User:{user}").into(),
            host: "*".into(),
            operation,
            permission: Permission::Allow,
        }));
    }
    acls
}
