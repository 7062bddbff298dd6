//! Parses and validates the settings of a cluster node at startup: its voters, its cluster listener
//! and its timing.
//!
//! The *voters* are the members of the metadata quorum, and the *cluster listener* is the port for
//! all traffic between nodes. Setting `voters` makes a broker a cluster node; otherwise it is
//! *standalone*. [`cluster_config`] takes the node's own address from its entry in `voters`, unless
//! `cluster-advertise` is set, and listens on that address's port by default.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tailwater_server::{Address, ClusterConfig, ListenerConfig, Voter};
use tailwater_settings::{
    AddressError, Settings, SettingsError, Source, ValueError, cluster_advertised, keyword, number,
    parse_cluster_listen_address, parse_listen_address,
};

use super::listeners::items;
use super::required;

const HEARTBEAT_INTERVAL: &str = "broker.heartbeat.interval.ms";
const SESSION_TIMEOUT: &str = "broker.session.timeout.ms";
const ELECTION_TIMEOUT: &str = "controller.quorum.election.timeout.ms";

/// Kafka's keys that have an effect only in a cluster.
pub(super) const TIMING_KEYS: [&str; 3] = [HEARTBEAT_INTERVAL, SESSION_TIMEOUT, ELECTION_TIMEOUT];

/// The keys without a default that are an error for a standalone broker.
const CLUSTER_ONLY_KEYS: [&str; 5] = [
    "cluster-listen",
    "cluster-advertise",
    "cluster-secret-file",
    "cluster-secondary-secret-file",
    "cluster-ca",
];

/// The range of the timing keys, in ms.
const TIMING_MS_MIN: u64 = 10;
const TIMING_MS_MAX: u64 = 3_600_000;

/// The number of heartbeats that must fit in a session, so that one lost heartbeat does not fence a
/// broker.
const HEARTBEATS_PER_SESSION_MIN: u32 = 3;

/// The reason why a node's ID or its address for other nodes is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VoterError {
    #[error(transparent)]
    NodeId(#[from] ValueError),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("other nodes need a fixed port")]
    EphemeralPort,
    #[error("expected ID@HOST:PORT,...")]
    Empty,
    #[error("expected ID@HOST:PORT, not `{item}`")]
    MissingId { item: String },
    #[error("in `{item}`, {reason}")]
    InItem { item: String, reason: Box<Self> },
    #[error("node ID {0} appears twice")]
    DuplicateId(i32),
    #[error("the address {0} appears twice")]
    DuplicateAddress(Address),
    #[error(
        "the node at {remote} cannot reach the loopback address {local}; use a host name or \
         address that all nodes can reach"
    )]
    Unreachable { local: Address, remote: Address },
    #[error("this is the address of voter {voter_id}, but node-id is {node_id}")]
    AddressOfOtherVoter { voter_id: i32, node_id: i32 },
}

/// Returns the configuration of a cluster node, or `None` for a standalone broker.
///
/// # Errors
/// A setting is invalid. The error names the key, its value and its source.
pub(crate) fn cluster_config(settings: &Settings) -> Result<Option<ClusterConfig>, SettingsError> {
    let switch = |name| {
        required(settings, name, |text| {
            keyword(text, &[("true", true), ("false", false)])
        })
    };
    let convert = switch("convert-to-cluster")?;
    let restored_from_backup = switch("restored-from-backup")?;

    let Some(voters) = settings.parse("voters", voters)? else {
        // This is a standalone broker, so reject the settings that only a cluster node uses.
        let requires_voters = |name| Err(settings.reject(name, "this setting requires voters"));
        for name in CLUSTER_ONLY_KEYS {
            if settings.value(name).is_some() {
                return requires_voters(name);
            }
        }
        if convert {
            return requires_voters("convert-to-cluster");
        }
        if restored_from_backup {
            return requires_voters("restored-from-backup");
        }
        return Ok(None);
    };

    // `convert-to-cluster` turns a standalone broker's data directory into the first node of a new
    // cluster.
    let node_id = required(settings, "node-id", |text| number(text, 0, i32::MAX))?;
    if convert && !matches!(&voters[..], [only] if only.node_id == node_id) {
        let reason = format!(
            "convert-to-cluster needs this node, {node_id}, as the only voter; add the other \
             nodes after the conversion"
        );
        return Err(settings.reject("voters", reason));
    }

    let advertise = own_address(settings, node_id, &voters)?;
    let listen = match settings.parse("cluster-listen", parse_cluster_listen_address)? {
        Some(listen) if listen.port() == 0 => {
            return Err(settings.reject("cluster-listen", VoterError::EphemeralPort));
        }
        Some(listen) => listen,
        None => default_listen(&advertise)
            .map_err(|reason| settings.reject("cluster-listen", reason))?,
    };

    let mut config = ClusterConfig {
        convert,
        restored_from_backup,
        ..ClusterConfig::new(voters, listen, advertise)
    };
    set_timing(settings, &mut config)?;
    Ok(Some(config))
}

/// Parses `ID@HOST:PORT,...`.
pub(crate) fn voters(text: &str) -> Result<Vec<Voter>, VoterError> {
    let mut voters: Vec<Voter> = Vec::new();
    for item in items(text) {
        let (id, at) = item.split_once('@').ok_or_else(|| VoterError::MissingId {
            item: item.to_owned(),
        })?;
        let in_item = |reason| VoterError::InItem {
            item: item.to_owned(),
            reason: Box::new(reason),
        };
        let node_id = number(id, 0, i32::MAX).map_err(|error| in_item(error.into()))?;
        let address = address(at).map_err(in_item)?;

        if voters.iter().any(|other| other.node_id == node_id) {
            return Err(VoterError::DuplicateId(node_id));
        }
        if voters.iter().any(|other| other.address == address) {
            return Err(VoterError::DuplicateAddress(address));
        }
        voters.push(Voter { node_id, address });
    }

    let first = voters.first().ok_or(VoterError::Empty)?;
    check_reachable(&first.address, &voters)?;
    Ok(voters)
}

/// Parses the `HOST:PORT` at which a node is reached.
fn address(text: &str) -> Result<Address, VoterError> {
    let address = cluster_advertised(text)?;
    if address.port == 0 {
        return Err(VoterError::EphemeralPort);
    }
    Ok(address)
}

fn is_loopback(host: &str) -> bool {
    let ip = host
        .parse()
        .map(|ip: IpAddr| ip.to_canonical().is_loopback());
    ip.unwrap_or_else(|_| host.eq_ignore_ascii_case("localhost"))
}

/// Checks that `own` and the voters are either all on loopback or all not.
fn check_reachable(own: &Address, voters: &[Voter]) -> Result<(), VoterError> {
    let mut others = voters.iter().map(|voter| &voter.address);
    let Some(other) = others.find(|other| is_loopback(&other.host) != is_loopback(&own.host))
    else {
        return Ok(());
    };

    let (local, remote) = if is_loopback(&own.host) {
        (own, other)
    } else {
        (other, own)
    };
    Err(VoterError::Unreachable {
        local: local.clone(),
        remote: remote.clone(),
    })
}

/// Returns the address at which other nodes reach this node: `cluster-advertise`, or else the
/// node's entry in `voters`.
fn own_address(
    settings: &Settings,
    node_id: i32,
    voters: &[Voter],
) -> Result<Address, SettingsError> {
    let explicit = settings.parse("cluster-advertise", |text| {
        let own = address(text)?;
        check_reachable(&own, voters)?;
        match voters
            .iter()
            .find(|voter| voter.address == own && voter.node_id != node_id)
        {
            Some(voter) => Err(VoterError::AddressOfOtherVoter {
                voter_id: voter.node_id,
                node_id,
            }),
            None => Ok(own),
        }
    })?;

    let listed = voters.iter().find(|voter| voter.node_id == node_id);
    let own = explicit.or_else(|| listed.map(|voter| voter.address.clone()));
    own.ok_or_else(|| {
        let reason = format!(
            "node {node_id} is not in voters, so set the HOST:PORT at which other nodes reach it, \
             or correct node-id"
        );
        Settings::missing("cluster-advertise", reason)
    })
}

/// Returns the default of `cluster-listen`: the advertised address if that is a loopback address,
/// and otherwise its port on all interfaces.
fn default_listen(advertise: &Address) -> Result<SocketAddr, AddressError> {
    if is_loopback(&advertise.host) {
        parse_listen_address(&advertise.to_string())
    } else {
        Ok(SocketAddr::new(
            wildcard_for(&advertise.host),
            advertise.port,
        ))
    }
}

/// Returns the address that binds all interfaces, for IPv6 if `host` is an IPv6 address and
/// otherwise for IPv4.
fn wildcard_for(host: &str) -> IpAddr {
    match host.parse::<Ipv6Addr>() {
        Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
        Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Applies the timing keys that are set, and checks that enough heartbeats fit in a session.
fn set_timing(settings: &Settings, config: &mut ClusterConfig) -> Result<(), SettingsError> {
    for (name, time) in [
        (HEARTBEAT_INTERVAL, &mut config.heartbeat_interval),
        (SESSION_TIMEOUT, &mut config.session_timeout),
        (ELECTION_TIMEOUT, &mut config.election_timeout),
    ] {
        if let Some((text, _)) = settings.value(name) {
            let ms = number(text, TIMING_MS_MIN, TIMING_MS_MAX);
            *time = Duration::from_millis(ms.map_err(|reason| settings.reject(name, reason))?);
        }
    }

    let heartbeat = config.heartbeat_interval;
    let session = config.session_timeout;
    if session >= heartbeat * HEARTBEATS_PER_SESSION_MIN {
        return Ok(());
    }

    // Attribute the error to a key that the user has set.
    let name = match settings.value(SESSION_TIMEOUT) {
        Some(_) => SESSION_TIMEOUT,
        None => HEARTBEAT_INTERVAL,
    };
    let reason = format!(
        "{SESSION_TIMEOUT} ({session:?}) must be at least {HEARTBEATS_PER_SESSION_MIN} times \
         {HEARTBEAT_INTERVAL} ({heartbeat:?})"
    );
    Err(settings.reject(name, reason))
}

/// Changes the defaults of `listen` and `advertise` for a node in a cluster that spans several
/// hosts.
///
/// The usual default is loopback, which would send the clients of other nodes to the wrong machine.
/// A node that the other nodes reach at `h1:9093` instead listens for clients on all interfaces,
/// and advertises `h1:9092`.
///
/// # Errors
/// Same as [`cluster_config`].
pub(super) fn default_client_addresses(settings: &mut Settings) -> Result<(), SettingsError> {
    let own = cluster_config(settings)?.map(|config| config.advertise);
    let Some(Address { host, .. }) = own.filter(|own| !is_loopback(&own.host)) else {
        return Ok(());
    };

    let (listen, source) = settings.value("listen").expect("the key has a default");
    let address = listen
        .split_once("://")
        .map_or(listen, |(_, address)| address);
    // Parsing fails for a list of listeners. Each of those needs its own advertised address.
    let Ok(mut bound) = parse_listen_address(address) else {
        return Ok(());
    };

    if *source == Source::Default {
        bound.set_ip(wildcard_for(&host));
        settings.put("listen", bound.to_string(), Source::Default);
    }
    if bound.ip().is_unspecified() && settings.value("advertise").is_none() {
        // Port 0 stands for the bound port.
        settings.put(
            "advertise",
            Address { host, port: 0 }.to_string(),
            Source::Default,
        );
    }
    Ok(())
}

/// Rejects a node that would advertise only loopback addresses to clients, although its cluster
/// spans several hosts. Setting `advertise` explicitly passes the check.
///
/// # Errors
/// Same as [`cluster_config`].
pub(super) fn check_client_addresses(
    settings: &Settings,
    cluster: &ClusterConfig,
    listeners: &[ListenerConfig],
) -> Result<(), SettingsError> {
    let is_local = |listener: &ListenerConfig| {
        listener.advertise.is_none() && listener.listen.ip().is_loopback()
    };
    if is_loopback(&cluster.advertise.host) || !listeners.iter().all(is_local) {
        return Ok(());
    }

    let reason = "clients of the other nodes would be sent to this loopback address; listen on an \
                  address that they can reach, or set advertise";
    Err(settings.reject("listen", reason))
}

#[cfg(test)]
mod tests {
    use tailwater_server::ServerConfig;

    use crate::boot::{server_config, settings_of};
    use tailwater_settings::CommandLine;

    const VOTERS: &str = "voters=1@h1:9093,2@h2:9093,3@h3:9093";

    /// Builds the configuration from `KEY=VALUE` pairs that are separated by spaces.
    fn config(pairs: &str) -> Result<ServerConfig, String> {
        let line = CommandLine {
            pairs: pairs.split(' ').map(str::to_owned).collect(),
            ..CommandLine::default()
        };
        let config =
            settings_of(&line, std::iter::empty()).and_then(|settings| server_config(&settings));
        config.map_err(|error| error.to_string())
    }

    #[test]
    fn voter_entry_gives_the_cluster_and_client_addresses() {
        let config = config(&format!("{VOTERS} node-id=2 rack=b")).unwrap();
        let cluster = config.cluster.unwrap();
        let listener = &config.listeners[0];
        assert_eq!(cluster.advertise.to_string(), "h2:9093");
        assert_eq!(cluster.listen.to_string(), "0.0.0.0:9093");
        assert_eq!(listener.listen.to_string(), "0.0.0.0:9092");
        assert_eq!(listener.advertise.as_ref().unwrap().host, "h2");
        assert_eq!(config.broker["broker.rack"], "b");
    }

    #[test]
    fn cluster_on_loopback_stays_on_loopback() {
        let config = config("voters=1@127.0.0.1:9093,2@127.0.0.1:9095").unwrap();
        assert_eq!(config.cluster.unwrap().listen.to_string(), "127.0.0.1:9093");
        assert_eq!(config.listeners[0].listen.to_string(), "127.0.0.1:9092");
    }

    #[test]
    fn kafka_quorum_keys_configure_a_cluster_only_with_several_voters() {
        let common = "node.id=1 controller.listener.names=CONTROLLER \
                      listeners=PLAINTEXT://:9092,CONTROLLER://:9099 \
                      broker.heartbeat.interval.ms=2000";
        let alone = config(&format!("{common} controller.quorum.voters=1@h1:9093"));
        assert_eq!(alone.unwrap().cluster, None);
        let several = format!("{common} controller.quorum.{VOTERS} broker.session.timeout.ms=9000");
        let cluster = config(&several).unwrap().cluster.unwrap();
        assert_eq!((cluster.voters.len(), cluster.listen.port()), (3, 9099));
        assert_eq!(
            (
                cluster.heartbeat_interval.as_secs(),
                cluster.session_timeout.as_secs()
            ),
            (2, 9)
        );
        let secured =
            format!("{several} listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SSL");
        assert!(
            config(&secured)
                .unwrap_err()
                .contains("cluster-secret-file")
        );
    }

    #[test]
    fn inconsistent_cluster_settings_are_rejected() {
        for (pairs, expected_message) in [
            ("voters=h1:9093", "expected ID@HOST:PORT"),
            ("voters=1@h1:0", "fixed port"),
            ("voters=1@h1", "such as `h1:9093`"),
            ("VOTERS cluster-listen=h1", "such as `h1:9093`"),
            ("voters=1@h1:9093,1@h2:9093", "node ID 1 appears twice"),
            ("voters=1@h1:9093,2@h1:9093", "h1:9093 appears twice"),
            (
                "voters=1@localhost:9093,2@h2:9093",
                "cannot reach the loopback",
            ),
            ("cluster-listen=127.0.0.1:9093", "requires voters"),
            ("convert-to-cluster=true", "requires voters"),
            ("VOTERS node-id=4", "`cluster-advertise` is not set"),
            (
                "VOTERS node-id=4 cluster-advertise=127.0.0.1:1",
                "cannot reach the loopback",
            ),
            (
                "VOTERS node-id=4 cluster-advertise=h1:9093",
                "address of voter 1",
            ),
            ("VOTERS convert-to-cluster=true", "as the only voter"),
            (
                "VOTERS broker.heartbeat.interval.ms=2000",
                "at least 3 times",
            ),
            (
                "VOTERS listen=127.0.0.1:9092",
                "sent to this loopback address",
            ),
        ] {
            let message = config(&pairs.replace("VOTERS", VOTERS)).unwrap_err();
            assert!(message.contains(expected_message), "{pairs}: {message}");
        }
    }
}
