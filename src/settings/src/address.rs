//! Parses HOST:PORT listen addresses and advertised addresses. Errors suggest the correct form.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use tailwater_client::Address;

/// DNS limits on the length of a name and of one label.
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// The usual ports, which error messages suggest.
const CLIENT_PORT: u16 = 9092;
const CLUSTER_PORT: u16 = 9093;

/// The reason why a listen address or an advertised address is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(
    missing_docs,
    reason = "each variant's message describes it and its fields"
)]
pub enum AddressError {
    #[error("expected HOST:PORT without a protocol, such as `{address}`")]
    HasProtocol { address: String },
    #[error("expected HOST:PORT, an IPv6 address in brackets, such as `[::1]:{usual_port}`")]
    MissingBrackets { usual_port: u16 },
    #[error("expected HOST:PORT, such as `127.0.0.1:{port}`")]
    OnlyPort { port: u16 },
    #[error("expected HOST:PORT, such as `{host}:{usual_port}`")]
    MissingPort { host: String, usual_port: u16 },
    #[error("expected HOST:PORT with a port from 0 to 65535, not `{port}`")]
    InvalidPort { port: String },
    #[error("expected a host before the port; use 0.0.0.0 for all interfaces")]
    EmptyHost,
    #[error(
        "`{host}` contains `{letter}`, but a host name may contain only letters, digits, `-`, `_` \
         and `.`"
    )]
    InvalidCharacter { host: String, letter: char },
    #[error("`{0}` is not a valid host name")]
    InvalidHostName(String),
    #[error("`{0}` is not a valid IPv4 address")]
    InvalidIpv4(String),
    #[error("`{0}` is not a valid IPv6 address")]
    InvalidIpv6(String),
    #[error("host `{0}` cannot be resolved")]
    Unresolvable(String),
    #[error(
        "no client can connect to {host}, {reason}: use a host name or address that clients can \
         reach"
    )]
    NotConnectable { host: String, reason: &'static str },
}

/// Parses a listen address. A host name is resolved and its first address is used.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, AddressError> {
    resolve(host_and_port(text, CLIENT_PORT)?)
}

/// Like [`parse_listen_address`], for the cluster listener.
pub fn parse_cluster_listen_address(text: &str) -> Result<SocketAddr, AddressError> {
    resolve(host_and_port(text, CLUSTER_PORT)?)
}

fn resolve(Address { host, port }: Address) -> Result<SocketAddr, AddressError> {
    (host.as_str(), port)
        .to_socket_addrs()
        .ok()
        .and_then(|mut addresses| addresses.next())
        .ok_or(AddressError::Unresolvable(host))
}

/// Parses an advertised address into host (IPv6 without brackets) and port. The host is not
/// resolved, because it may be resolvable only by clients.
pub fn advertised(text: &str) -> Result<Address, AddressError> {
    check_connectable(host_and_port(text, CLIENT_PORT)?)
}

/// Like [`advertised`], for the cluster listener.
pub fn cluster_advertised(text: &str) -> Result<Address, AddressError> {
    check_connectable(host_and_port(text, CLUSTER_PORT)?)
}

fn check_connectable(Address { host, port }: Address) -> Result<Address, AddressError> {
    let address = host.parse::<IpAddr>().map(|address| address.to_canonical());
    let reason = match address {
        Ok(address) if address.is_unspecified() => "which is a wildcard address",
        Ok(address) if address.is_multicast() => "which is a multicast address",
        Ok(IpAddr::V4(address)) if address.is_broadcast() => "which is the broadcast address",
        _ if host.contains('%') => "whose zone ID is only valid on this host",
        _ => return Ok(Address { host, port }),
    };
    Err(AddressError::NotConnectable { host, reason })
}

/// Splits and validates HOST:PORT without a DNS lookup. Errors suggest `usual_port`.
fn host_and_port(text: &str, usual_port: u16) -> Result<Address, AddressError> {
    let text = text.trim();
    if let Some((_, address)) = text.split_once("://") {
        let address = address.to_owned();
        return Err(AddressError::HasProtocol { address });
    }
    if text.parse::<Ipv6Addr>().is_ok() {
        return Err(AddressError::MissingBrackets { usual_port });
    }

    // A number alone is a port whose host is missing.
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        let port = text.parse::<u16>().unwrap_or(usual_port);
        return Err(AddressError::OnlyPort { port });
    }

    // In `[::1]` the last colon belongs to the host, so there is no port.
    let (host, port) = match text.rsplit_once(':') {
        Some(parts) if !text.ends_with(']') => parts,
        _ => {
            let host = text.to_owned();
            return Err(AddressError::MissingPort { host, usual_port });
        }
    };
    let port = port.parse().map_err(|_| AddressError::InvalidPort {
        port: port.to_owned(),
    })?;
    let host = checked_host(host, usual_port)?.to_owned();
    Ok(Address { host, port })
}

/// Validates a host and strips IPv6 brackets. Names may contain the characters that Kafka accepts,
/// including `_`.
fn checked_host(host: &str, usual_port: u16) -> Result<&str, AddressError> {
    let bracketed = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    if let Some(address) = bracketed {
        // An address may end in `%ZONE`, where the zone must not be empty.
        let ip = match address.split_once('%') {
            Some((ip, zone)) if !zone.is_empty() => ip,
            _ => address,
        };
        if ip.parse::<Ipv6Addr>().is_err() {
            return Err(AddressError::InvalidIpv6(address.to_owned()));
        }
        return Ok(address);
    }

    if host.is_empty() {
        return Err(AddressError::EmptyHost);
    }
    if host.contains(':') {
        return Err(AddressError::MissingBrackets { usual_port });
    }

    // Check the name's characters and the lengths of its labels. A final dot is allowed.
    let is_letter = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    if let Some(letter) = host.chars().find(|letter| !is_letter(*letter)) {
        let host = host.to_owned();
        return Err(AddressError::InvalidCharacter { host, letter });
    }
    let labels = || host.strip_suffix('.').unwrap_or(host).split('.');
    let fits = |label: &str| (1..=LABEL_BYTES_MAX).contains(&label.len());
    if host.len() > NAME_BYTES_MAX || !labels().all(fits) {
        return Err(AddressError::InvalidHostName(host.to_owned()));
    }

    // A host name cannot end in a numeric label, so this must be an IP address.
    let is_number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    if labels().next_back().is_some_and(is_number) && host.parse::<IpAddr>().is_err() {
        return Err(AddressError::InvalidIpv4(host.to_owned()));
    }
    Ok(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_advertised_addresses_are_unchanged() {
        for (text, host, port) in [
            ("broker:9092", "broker", 9092),
            (
                "kafka-0.kafka.svc.cluster.local:9092",
                "kafka-0.kafka.svc.cluster.local",
                9092,
            ),
            ("my_broker:65535", "my_broker", 65_535),
            ("example.org.:1", "example.org.", 1),
            ("10.0.0.7:9092", "10.0.0.7", 9092),
            ("[::1]:9092", "::1", 9092),
            ("[fd00::7]:0", "fd00::7", 0),
            ("4you:9092", "4you", 9092),
        ] {
            let host = host.to_owned();
            assert_eq!(advertised(text), Ok(Address { host, port }), "{text}");
        }
    }

    #[test]
    fn invalid_advertised_addresses_are_rejected_with_hint() {
        for (text, expected_message) in [
            ("PLAINTEXT://h:9092", "without a protocol, such as `h:9092`"),
            ("0.0.0.0:9092", "no client can connect to 0.0.0.0"),
            ("[::]:9092", "no client can connect to ::,"),
            ("[::ffff:0.0.0.0]:9092", "wildcard"),
            ("224.0.0.1:9092", "multicast"),
            ("255.255.255.255:9092", "broadcast"),
            ("[fe80::1%eth0]:9092", "zone ID"),
            ("broker one:9092", "`broker one` contains ` `"),
            ("brök:9092", "contains `ö`"),
            ("a,b:9092", "contains `,`"),
            ("::1", "`[::1]:9092`"),
            ("::1:9092", "`[::1]:9092`"),
            ("::g:9092", "`[::1]:9092`"),
            ("[::1]", "`[::1]:9092`"),
            ("[here]:9092", "`here` is not a valid IPv6 address"),
            ("[fe80::1%]:9092", "not a valid IPv6 address"),
            ("here", "`here:9092`"),
            ("19092", "`127.0.0.1:19092`"),
            ("65536", "`127.0.0.1:9092`"),
            (":9092", "expected a host"),
            ("", "HOST:PORT"),
            ("here:", "from 0 to 65535"),
            ("here:65536", "from 0 to 65535"),
            ("here:-1", "from 0 to 65535"),
            ("here:kafka", "not `kafka`"),
            ("256.0.0.1:9092", "not a valid IPv4 address"),
            ("10.0.0:9092", "not a valid IPv4 address"),
            ("a..b:9092", "not a valid host name"),
        ] {
            let message = advertised(text).unwrap_err().to_string();
            assert!(message.contains(expected_message), "{text}: {message}");
        }
    }

    #[test]
    fn wildcard_and_loopback_listen_addresses_are_accepted() {
        for text in ["0.0.0.0:9092", "[::]:0", "127.0.0.1:1", "[::1]:9092"] {
            assert_eq!(parse_listen_address(text).unwrap().to_string(), text);
        }
        assert_eq!(parse_listen_address("localhost:9092").unwrap().port(), 9092);
    }

    #[test]
    fn unresolvable_listen_host_is_rejected() {
        let message = parse_listen_address("nowhere.invalid:9092")
            .unwrap_err()
            .to_string();
        assert_eq!(message, "host `nowhere.invalid` cannot be resolved");
        assert!(
            parse_listen_address("nowhere")
                .unwrap_err()
                .to_string()
                .contains("`nowhere:9092`")
        );
    }
}
