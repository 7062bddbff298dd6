//! What a configuration made for Kafka says of things that this program has keys of its own for: where the
//! data is, who this broker is, where it listens and what clients are told; and who its controllers are.
//!
//! What cannot be had is refused, never passed over, when something would be open or apart without it.

use std::net::{IpAddr, Ipv6Addr};

use super::listeners::{Listener, Listeners, items, list};
use crate::machine;
use crate::settings::{Settings, SettingsError, advertised};

const LISTENERS: &str = "listeners";
const ADVERTISED: &str = "advertised.listeners";
const VOTERS: &str = "controller.quorum.voters";
const CONTROLLERS: &str = "controller.quorum.bootstrap.servers";

/// Kafka's keys that are read here, and so have no place among the broker's in the example.
pub(super) const READ_HERE: &[&str] = &[
    ADVERTISED,
    "broker.id",
    "controller.listener.names",
    "listener.security.protocol.map",
    LISTENERS,
    "log.dir",
    "log.dirs",
    "node.id",
    "process.roles",
];

/// Puts what Kafka's keys say where this program looks for it.
///
/// # Errors
/// One sentence that names the key, its value and where it came from.
pub(super) fn settle(settings: &mut Settings) -> Result<(), SettingsError> {
    check_controllers(settings)?;
    // As in Kafka, -1 is nobody's, and `log.dir` counts without `log.dirs` only.
    if text(settings, "broker.id") == Some("-1") || settings.value("node.id").is_some() {
        check_ids(settings)?;
        settings.remove("broker.id");
    }
    if settings.value("log.dirs").is_some() {
        settings.remove("log.dir");
    }
    for id in ["node.id", "broker.id"] {
        settings.take_over(id, "node-id", |text| Ok(text.trim().to_owned()))?;
    }
    for directory in ["log.dirs", "log.dir"] {
        settings.take_over(directory, "data-dir", one_directory)?;
    }
    settle_addresses(settings)
}

fn text<'a>(settings: &'a Settings, name: &str) -> Option<&'a str> {
    settings.value(name).map(|(text, _)| text.trim())
}

fn check_ids(settings: &Settings) -> Result<(), SettingsError> {
    match (text(settings, "broker.id"), text(settings, "node.id")) {
        (Some(broker), Some(node)) if broker != "-1" && broker != node => {
            let why = format!("node.id is {node}, and a broker has one id");
            Err(settings.reject("broker.id", why))
        }
        _ => Ok(()),
    }
}

fn one_directory(text: &str) -> Result<String, String> {
    match items(text).collect::<Vec<_>>().as_slice() {
        [directory] => Ok((*directory).to_owned()),
        [] => Err("expected a directory".to_owned()),
        all => Err(format!(
            "these are {} directories, and this broker has one: name it, or join the disks below it",
            all.len()
        )),
    }
}

fn settle_addresses(settings: &mut Settings) -> Result<(), SettingsError> {
    let known = Listeners::of(settings);
    let mut unnamed = Vec::new();
    if let Some(text) = text(settings, LISTENERS) {
        let all = known.for_clients(text, None);
        let all = all.map_err(|why| settings.reject(LISTENERS, why))?;
        let is_unnamed =
            |listener: &Listener| matches!(listener.address.rsplit_once(':'), Some(("", _)));
        unnamed = all.into_iter().filter(is_unnamed).collect();
    }
    if text(settings, ADVERTISED).is_none_or(str::is_empty) {
        settings.remove(ADVERTISED);
    }
    settings.take_over(ADVERTISED, "advertise", |text| {
        let mut all = known.for_clients(text, None)?;
        for listener in &mut all {
            listener.address = with_host(&listener.address, &machine::host_name());
        }
        // Judged under the name that its user knows.
        all.iter()
            .try_for_each(|listener| advertised(&listener.address).map(|_| ()))?;
        Ok(list(&all))
    })?;
    let direct = text(settings, "shard-direct") == Some("true");
    let told = settings.value("advertise").is_some() || direct;
    let taken = settings.take_over(LISTENERS, "listen", |text| {
        let mut all = known.for_clients(text, None)?;
        for listener in &mut all {
            listener.address = with_host(&listener.address, "0.0.0.0");
        }
        Ok(list(&all))
    })?;
    if taken && !unnamed.is_empty() && !told {
        // Kafka tells clients the machine's name then. Port 0 is the one that is listened on.
        for listener in &mut unnamed {
            listener.address = format!("{}:0", machine::host_name());
        }
        let (_, source) = settings.value("listen").expect("it was just set");
        let source = source.clone();
        settings.put("advertise", list(&unnamed), source);
    }
    Ok(())
}

/// Converts an address as Kafka allows it to HOST:PORT: the host may be empty, or IPv6 without brackets.
fn with_host(address: &str, default_host: &str) -> String {
    match address.rsplit_once(':') {
        Some(("", port)) => format!("{default_host}:{port}"),
        Some((host, port)) if host.parse::<Ipv6Addr>().is_ok() => format!("[{host}]:{port}"),
        _ => address.to_owned(),
    }
}

/// This broker is its own controller. With others in its configuration it would be a cluster of its own
/// beside theirs, and nobody would be told.
fn check_controllers(settings: &Settings) -> Result<(), SettingsError> {
    if let Some(roles) = text(settings, "process.roles")
        && !items(roles).any(|role| role == "broker")
    {
        let why = "this is a broker, and its own controller: it cannot be a controller alone";
        return Err(settings.reject("process.roles", why.to_owned()));
    }
    let own_id = text(settings, "node.id").unwrap_or_default();
    for key in [VOTERS, CONTROLLERS] {
        let controllers: Vec<&str> = items(text(settings, key).unwrap_or_default()).collect();
        let is_own = |controller: &str| match controller.split_once('@') {
            Some((id, address)) => id == own_id || is_here(settings, address),
            None => is_here(settings, controller),
        };
        let elsewhere = controllers.iter().find(|controller| !is_own(controller));
        let other = elsewhere.or_else(|| controllers.get(1));
        if let Some(other) = other {
            let why = format!(
                "`{other}` is another controller, and this broker is its own: it would not join that \
                 cluster, but be one of its own beside it. Without {key} it starts so"
            );
            return Err(settings.reject(key, why));
        }
    }
    Ok(())
}

/// Whether HOST:PORT is on this machine, as far as can be told without asking for the host: it is called
/// so, or clients are told the same host.
fn is_here(settings: &Settings, address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    if let Ok(ip) = host.parse::<IpAddr>()
        && (ip.is_loopback() || ip.is_unspecified())
    {
        return true;
    }
    let own = machine::host_name();
    let is_own_name = host == own || host.split('.').next() == Some(own.as_str());
    let told = [LISTENERS, ADVERTISED].map(|key| text(settings, key).unwrap_or_default());
    let is_told = |list: &str| items(list).any(|item| item.contains(&format!("://{host}:")));
    host.is_empty() || host == "localhost" || is_own_name || told.into_iter().any(is_told)
}
