//! Parses HOST:PORT listen addresses and advertised addresses. Errors suggest the correct form.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs};

/// DNS limits on the length of a name and of one label.
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// The usual ports, which error messages suggest.
const CLIENT_PORT: u16 = 9092;
const CLUSTER_PORT: u16 = 9093;

/// Parses a listen address. A host name is resolved and its first address is used.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    resolve(host_and_port(text, CLIENT_PORT)?)
}

/// Like [`parse_listen_address`], for the cluster listener.
pub fn parse_cluster_listen_address(text: &str) -> Result<SocketAddr, String> {
    resolve(host_and_port(text, CLUSTER_PORT)?)
}

fn resolve((host, port): (&str, u16)) -> Result<SocketAddr, String> {
    (host, port)
        .to_socket_addrs()
        .ok()
        .and_then(|mut addresses| addresses.next())
        .ok_or_else(|| format!("host `{host}` cannot be resolved"))
}

/// Parses an advertised address into host (IPv6 without brackets) and port. The host is not
/// resolved, because it may be resolvable only by clients.
pub fn advertised(text: &str) -> Result<(String, u16), String> {
    check_connectable(host_and_port(text, CLIENT_PORT)?)
}

/// Like [`advertised`], for the cluster listener.
pub fn cluster_advertised(text: &str) -> Result<(String, u16), String> {
    check_connectable(host_and_port(text, CLUSTER_PORT)?)
}

fn check_connectable((host, port): (&str, u16)) -> Result<(String, u16), String> {
    let address = host.parse::<IpAddr>().map(|address| address.to_canonical());
    let reason = match address {
        Ok(address) if address.is_unspecified() => "which is a wildcard address",
        Ok(address) if address.is_multicast() => "which is a multicast address",
        Ok(IpAddr::V4(address)) if address.is_broadcast() => "which is the broadcast address",
        _ if host.contains('%') => "whose zone ID is only valid on this host",
        _ => return Ok((host.to_owned(), port)),
    };
    Err(format!(
        "no client can connect to {host}, {reason}: use a host name or address that clients can \
         reach"
    ))
}

/// Splits and validates HOST:PORT without a DNS lookup. Errors suggest `usual_port`.
fn host_and_port(text: &str, usual_port: u16) -> Result<(&str, u16), String> {
    let text = text.trim();
    if let Some((_, address)) = text.split_once("://") {
        return Err(format!(
            "expected HOST:PORT without a protocol, such as `{address}`"
        ));
    }
    if text.parse::<Ipv6Addr>().is_ok() {
        return Err(brackets_expected(usual_port));
    }

    // A number alone is a port whose host is missing.
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        let port = text.parse::<u16>().unwrap_or(usual_port);
        return Err(format!("expected HOST:PORT, such as `127.0.0.1:{port}`"));
    }

    // In `[::1]` the last colon belongs to the host, so there is no port.
    let (host, port) = match text.rsplit_once(':') {
        Some(parts) if !text.ends_with(']') => parts,
        _ => return Err(format!("expected HOST:PORT, such as `{text}:{usual_port}`")),
    };
    let port = port
        .parse()
        .map_err(|_| format!("expected HOST:PORT with a port from 0 to 65535, not `{port}`"))?;
    Ok((checked_host(host, usual_port)?, port))
}

fn brackets_expected(usual_port: u16) -> String {
    format!("expected HOST:PORT, an IPv6 address in brackets, such as `[::1]:{usual_port}`")
}

/// Validates a host and strips IPv6 brackets. Names may contain the characters that Kafka accepts,
/// including `_`.
fn checked_host(host: &str, usual_port: u16) -> Result<&str, String> {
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
            return Err(format!("`{address}` is not a valid IPv6 address"));
        }
        return Ok(address);
    }

    if host.is_empty() {
        return Err("expected a host before the port; use 0.0.0.0 for all interfaces".into());
    }
    if host.contains(':') {
        return Err(brackets_expected(usual_port));
    }

    // Check the name's characters and the lengths of its labels. A final dot is allowed.
    let is_letter = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    if let Some(letter) = host.chars().find(|letter| !is_letter(*letter)) {
        return Err(format!(
            "`{host}` contains `{letter}`, but a host name may contain only letters, digits, `-`, \
             `_` and `.`"
        ));
    }
    let labels = || host.strip_suffix('.').unwrap_or(host).split('.');
    let fits = |label: &str| (1..=LABEL_BYTES_MAX).contains(&label.len());
    if host.len() > NAME_BYTES_MAX || !labels().all(fits) {
        return Err(format!("`{host}` is not a valid host name"));
    }

    // A host name cannot end in a numeric label, so this must be an IP address.
    let is_number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    if labels().next_back().is_some_and(is_number) && host.parse::<IpAddr>().is_err() {
        return Err(format!("`{host}` is not a valid IPv4 address"));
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
            assert_eq!(advertised(text), Ok((host.to_owned(), port)), "{text}");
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
            let message = advertised(text).unwrap_err();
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
        let message = parse_listen_address("nowhere.invalid:9092").unwrap_err();
        assert_eq!(message, "host `nowhere.invalid` cannot be resolved");
        assert!(
            parse_listen_address("nowhere")
                .unwrap_err()
                .contains("`nowhere:9092`")
        );
    }
}
