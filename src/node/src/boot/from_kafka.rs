//! Lets the broker start from a Kafka `server.properties` file.
//!
//! At startup, [`translate`] moves Kafka's keys for the data directory, node ID, rack, voters and
//! listeners to Tailwater's own keys. For example, `log.dirs` becomes `data-dir`. It also validates
//! the controller settings. A *standalone* broker, which has no `voters`, is its own controller.
//! Cluster nodes talk to each other through their *cluster listener*.
//!
//! An unsupported setting is rejected, never ignored, if ignoring it would expose the broker or
//! split a cluster.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv6Addr};

use tailwater_settings::{Settings, SettingsError, advertised, number};

use super::InvalidValue;
use super::listeners::{Listener, Listeners, items, list};
use crate::machine;

const LISTENERS: &str = "listeners";
const ADVERTISED: &str = "advertised.listeners";
const VOTERS: &str = "controller.quorum.voters";
const REMOTE_TASK_INTERVAL: &str = "remote.log.manager.task.interval.ms";
const CONTROLLERS: &str = "controller.quorum.bootstrap.servers";

/// Kafka keys that this module handles. They are omitted from the example configuration.
pub(super) const TRANSLATED_KEYS: &[&str] = &[
    ADVERTISED,
    "broker.id",
    "broker.rack",
    "controller.listener.names",
    VOTERS,
    "listener.security.protocol.map",
    LISTENERS,
    "log.dir",
    "log.dirs",
    "node.id",
    "process.roles",
    REMOTE_TASK_INTERVAL,
    "remote.log.storage.system.enable",
    "shard.poll.mode",
    "shard.spin.us",
];

/// Translates Kafka's keys in `settings` to Tailwater's.
///
/// # Errors
/// A setting is invalid. The error names the key, its value and its source.
pub(super) fn translate(settings: &mut Settings) -> Result<(), SettingsError> {
    // A list of several controllers describes a cluster. A single one describes a standalone
    // broker.
    if items(text(settings, VOTERS).unwrap_or_default()).count() > 1 {
        settings.translate_key(VOTERS, "voters", unchanged)?;
    }
    check_controllers(settings)?;
    if settings.value("voters").is_some() {
        translate_controller_listener(settings)?;
    }

    settings.translate_key("shard.poll.mode", "poll", unchanged)?;
    settings.translate_key("shard.spin.us", "spin-us", unchanged)?;
    settings.translate_key("broker.rack", "rack", unchanged)?;
    settings.translate_key(REMOTE_TASK_INTERVAL, "remote-task-interval", |text| {
        number(text, 1, i64::MAX).map(|ms| format!("{ms}ms"))
    })?;

    // As in Kafka, `broker.id=-1` means unset, and `log.dirs` overrides `log.dir`.
    if text(settings, "broker.id") == Some("-1") || settings.value("node.id").is_some() {
        check_ids(settings)?;
        settings.remove("broker.id");
    }
    if settings.value("log.dirs").is_some() {
        settings.remove("log.dir");
    }

    for id in ["node.id", "broker.id"] {
        settings.translate_key(id, "node-id", |text| unchanged(text.trim()))?;
    }
    for directory in ["log.dirs", "log.dir"] {
        settings.translate_key(directory, "data-dir", one_directory)?;
    }
    translate_addresses(settings)
}

fn text<'a>(settings: &'a Settings, name: &str) -> Option<&'a str> {
    settings.value(name).map(|(text, _)| text.trim())
}

/// Rejects a `broker.id` that differs from `node.id`.
fn check_ids(settings: &Settings) -> Result<(), SettingsError> {
    if let Some(broker_id) = text(settings, "broker.id")
        && let Some(node_id) = text(settings, "node.id")
        && broker_id != "-1"
        && broker_id != node_id
    {
        let reason = format!("conflicts with node.id, which is {node_id}");
        return Err(settings.reject("broker.id", reason));
    }
    Ok(())
}

/// Converts the value of a Kafka key that has the same syntax as Tailwater's key.
fn unchanged(text: &str) -> Result<String, Infallible> {
    Ok(text.to_owned())
}

fn one_directory(text: &str) -> Result<String, InvalidValue> {
    match items(text).collect::<Vec<_>>().as_slice() {
        [directory] => Ok((*directory).to_owned()),
        [] => Err(InvalidValue::NoDirectory),
        all => Err(InvalidValue::SeveralDirectories { count: all.len() }),
    }
}

/// Translates `advertised.listeners` to `advertise` and `listeners` to `listen`, without the
/// controller listeners.
fn translate_addresses(settings: &mut Settings) -> Result<(), SettingsError> {
    let known = Listeners::of(settings);

    // Note the listeners without a host, such as `PLAINTEXT://:9092`, before the translation gives
    // them one.
    let mut without_host = Vec::new();
    if let Some(text) = text(settings, LISTENERS) {
        let all = known.for_clients(text, None);
        let all = all.map_err(|reason| settings.reject(LISTENERS, reason))?;
        let lacks_host =
            |listener: &Listener| matches!(listener.address.rsplit_once(':'), Some(("", _)));
        without_host = all.into_iter().filter(lacks_host).collect();
    }

    // Translate the advertised addresses. An empty host stands for this machine's name.
    if text(settings, ADVERTISED).is_none_or(str::is_empty) {
        settings.remove(ADVERTISED);
    }
    settings.translate_key(ADVERTISED, "advertise", |text| {
        let mut all = known.for_clients(text, None)?;
        for listener in &mut all {
            listener.address = with_host(&listener.address, &machine::host_name());
        }
        // Validate here so that the error names the key that the user wrote.
        for listener in &all {
            advertised(&listener.address)?;
        }
        Ok::<_, InvalidValue>(list(&all))
    })?;

    // Translate the bound addresses. An empty host stands for all interfaces. With `shard-direct`,
    // the broker advertises one port per thread instead of the listener.
    let is_shard_direct = text(settings, "shard-direct") == Some("true");
    let is_advertised = settings.value("advertise").is_some() || is_shard_direct;
    let is_translated = settings.translate_key(LISTENERS, "listen", |text| {
        let mut all = known.for_clients(text, None)?;
        for listener in &mut all {
            listener.address = with_host(&listener.address, "0.0.0.0");
        }
        Ok::<_, InvalidValue>(list(&all))
    })?;

    if is_translated && !without_host.is_empty() && !is_advertised {
        // Like Kafka, advertise the host name if the host is empty. Port 0 stands for the bound
        // port.
        for listener in &mut without_host {
            listener.address = format!("{}:0", machine::host_name());
        }
        let (_, source) = settings.value("listen").expect("listen was set above");
        let source = source.clone();
        settings.put("advertise", list(&without_host), source);
    }
    Ok(())
}

/// Uses Kafka's controller listener as the cluster listener, unless that has its own settings.
fn translate_controller_listener(settings: &mut Settings) -> Result<(), SettingsError> {
    let known = Listeners::of(settings);
    if let Some(protocol) = known.secured_controller_protocol()
        && settings.value("cluster-secret-file").is_none()
    {
        let reason = format!(
            "the controller listener uses {protocol}, and nodes authenticate each other with a \
             shared secret"
        );
        return Err(Settings::missing("cluster-secret-file", reason));
    }

    for (kafka_key, own_key, default_host) in [
        (LISTENERS, "cluster-listen", "0.0.0.0".to_owned()),
        (ADVERTISED, "cluster-advertise", machine::host_name()),
    ] {
        if let Some((list, source)) = settings.value(kafka_key)
            && let Some(address) = known.controller_address(list)
            && settings.value(own_key).is_none()
        {
            let address = with_host(address, &default_host);
            let source = source.clone();
            settings.put(own_key, address, source);
        }
    }
    Ok(())
}

/// Converts an address as Kafka allows it to HOST:PORT: the host may be empty, or IPv6 without
/// brackets.
fn with_host(address: &str, default_host: &str) -> String {
    match address.rsplit_once(':') {
        Some(("", port)) => format!("{default_host}:{port}"),
        Some((host, port)) if host.parse::<Ipv6Addr>().is_ok() => format!("[{host}]:{port}"),
        _ => address.to_owned(),
    }
}

/// Rejects configurations that name other controllers without making this broker a cluster node. A
/// standalone broker is its own controller, so it would silently form a separate cluster instead of
/// joining theirs.
fn check_controllers(settings: &Settings) -> Result<(), SettingsError> {
    if let Some(roles) = text(settings, "process.roles")
        && !items(roles).any(|role| role == "broker")
    {
        let reason = "controller-only nodes are not supported, because every node is a broker; use \
                      broker,controller, and set cordoned.log.dirs=* on a running node to keep \
                      partitions off it";
        return Err(settings.reject("process.roles", reason));
    }

    if settings.value("voters").is_some() {
        return Ok(());
    }

    // A standalone broker may name only itself as its controller, and only once.
    let own_id = text(settings, "node.id").unwrap_or_default();
    for key in [VOTERS, CONTROLLERS] {
        let controllers: Vec<&str> = items(text(settings, key).unwrap_or_default()).collect();
        let is_own = |controller: &str| match controller.split_once('@') {
            Some((id, address)) => id == own_id || is_local(settings, address),
            None => is_local(settings, controller),
        };
        let elsewhere = controllers.iter().find(|controller| !is_own(controller));
        let other = elsewhere.or_else(|| controllers.get(1));
        if let Some(other) = other {
            let reason = format!(
                "`{other}` is another controller, but without voters this broker is its own \
                 controller and would form a separate cluster. Set voters to join a Tailwater \
                 cluster, or remove {key} to run standalone"
            );
            return Err(settings.reject(key, reason));
        }
    }
    Ok(())
}

/// Returns whether HOST:PORT refers to this machine, without a DNS lookup: the host is a local
/// address, the host name, or a listener's host.
fn is_local(settings: &Settings, address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    if let Ok(ip) = host.parse::<IpAddr>()
        && (ip.is_loopback() || ip.is_unspecified())
    {
        return true;
    }

    let host_name = machine::host_name();
    let is_own_name = host == host_name || host.split('.').next() == Some(host_name.as_str());
    let listener_lists = [LISTENERS, ADVERTISED].map(|key| text(settings, key).unwrap_or_default());
    let has_host = |list: &str| items(list).any(|item| item.contains(&format!("://{host}:")));
    host.is_empty()
        || host == "localhost"
        || is_own_name
        || listener_lists.into_iter().any(has_host)
}
