//! The names in a certificate: those for which it is valid, and those for which a CA may issue
//! certificates (name constraints, RFC 5280, section 4.2.1.10).

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use rustls::pki_types::DnsName;
use x509_parser::prelude::{GeneralName, X509Certificate};

use super::{Keystore, TlsError, parse_certificate};

/// A set of hosts. As text, it is a DNS name, an IP address, or a network such as `10.0.0.0/8`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameScope {
    /// A DNS name in lower case, and all names below it.
    Domain(String),
    /// A network.
    Network {
        /// The first address.
        address: IpAddr,
        /// The number of leading bits that all its addresses share.
        prefix_bits: u8,
    },
}

/// Text that is not a [`NameScope`].
#[derive(Debug, thiserror::Error)]
#[error("`{0}` is not a host name, a domain, an IP address or a network such as 10.0.0.0/8")]
pub struct InvalidNameScope(String);

fn address_bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

fn address_from(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from))
        .ok()
}

impl NameScope {
    /// Returns the network that contains `address`. A prefix that is too long is shortened.
    pub fn network(address: IpAddr, prefix_bits: u8) -> Self {
        let prefix_bits = prefix_bits.min(address_bits(address));
        let shift = u32::from(prefix_bits);
        let address = match address {
            IpAddr::V4(address) => {
                let host_mask = u32::MAX.checked_shr(shift).unwrap_or(0);
                Ipv4Addr::from_bits(address.to_bits() & !host_mask).into()
            }
            IpAddr::V6(address) => {
                let host_mask = u128::MAX.checked_shr(shift).unwrap_or(0);
                Ipv6Addr::from_bits(address.to_bits() & !host_mask).into()
            }
        };
        Self::Network {
            address,
            prefix_bits,
        }
    }

    /// Returns whether every host of `other` is in this scope.
    pub fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Domain(domain), Self::Domain(name)) => name
                .strip_suffix(domain.as_str())
                .is_some_and(|labels| labels.is_empty() || labels.ends_with('.')),
            (
                Self::Network { prefix_bits, .. },
                Self::Network {
                    address,
                    prefix_bits: other_bits,
                },
            ) => prefix_bits <= other_bits && Self::network(*address, *prefix_bits) == *self,
            _ => false,
        }
    }

    /// Converts a name from a certificate. There, a network is an address followed by its mask.
    fn from_general_name(name: &GeneralName<'_>) -> Option<Self> {
        let octets = match name {
            GeneralName::DNSName(name) => return name.parse().ok(),
            GeneralName::IPAddress(octets) => *octets,
            _ => return None,
        };
        if let Some(address) = address_from(octets) {
            return Some(Self::network(address, u8::MAX));
        }

        let (address, mask) = octets.split_at(octets.len() / 2);
        let prefix_bits: u32 = mask.iter().map(|octet| octet.count_ones()).sum();
        Some(Self::network(
            address_from(address)?,
            u8::try_from(prefix_bits).ok()?,
        ))
    }
}

impl FromStr for NameScope {
    type Err = InvalidNameScope;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let invalid = || InvalidNameScope(text.to_owned());

        if let Ok(address) = text.parse() {
            return Ok(Self::network(address, u8::MAX));
        }
        if let Some((address, prefix)) = text.split_once('/') {
            let address = address.parse().map_err(|_| invalid())?;
            let prefix_bits = prefix.parse().map_err(|_| invalid())?;
            if prefix_bits > address_bits(address) {
                return Err(invalid());
            }
            return Ok(Self::network(address, prefix_bits));
        }

        // People also write a domain as `*.example.com`, `.example.com` or `example.com.`.
        let domain = text.strip_prefix("*.").unwrap_or(text).trim_matches('.');
        DnsName::try_from(domain).map_err(|_| invalid())?;
        Ok(Self::Domain(domain.to_ascii_lowercase()))
    }
}

impl fmt::Display for NameScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Domain(domain) => f.write_str(domain),
            Self::Network {
                address,
                prefix_bits,
            } if *prefix_bits == address_bits(*address) => write!(f, "{address}"),
            Self::Network {
                address,
                prefix_bits,
            } => write!(f, "{address}/{prefix_bits}"),
        }
    }
}

/// The names in one certificate.
#[derive(Debug)]
pub struct CertificateNames {
    /// The DNS names and IP addresses among the subject alternative names.
    pub hosts: BTreeSet<NameScope>,
    /// The names to which a CA is limited. Empty if there is no such limit.
    pub permitted: BTreeSet<NameScope>,
}

impl CertificateNames {
    /// Reads the names of each certificate in `store`, which may have none.
    ///
    /// # Errors
    /// The store cannot be read, or a certificate is malformed.
    pub fn read_all(store: &Keystore) -> Result<Vec<Self>, TlsError> {
        let mut all = Vec::new();
        for der in store.entries()?.certificates {
            let names = parse_certificate(&der).and_then(|certificate| Self::of(&certificate));
            all.push(names.ok_or_else(|| TlsError::MalformedCertificate(store.name()))?);
        }
        Ok(all)
    }

    fn of(certificate: &X509Certificate<'_>) -> Option<Self> {
        let alternatives = certificate.subject_alternative_name().ok()?;
        let hosts = alternatives
            .iter()
            .flat_map(|extension| &extension.value.general_names);

        let constraints = certificate.name_constraints().ok()?;
        let permitted = constraints
            .iter()
            .flat_map(|extension| extension.value.permitted_subtrees.iter().flatten())
            .map(|subtree| &subtree.base);

        Some(Self {
            hosts: hosts.filter_map(NameScope::from_general_name).collect(),
            permitted: permitted.filter_map(NameScope::from_general_name).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_covers_only_names_and_addresses_within_it() {
        for (scope, other, is_covered) in [
            ("example.com", "Example.COM.", true),
            ("*.example.com", "a.b.example.com", true),
            ("example.com", "badexample.com", false),
            ("a.example.com", "example.com", false),
            ("10.1.2.3/16", "10.1.200.4", true),
            ("10.1.0.0/16", "10.2.0.1", false),
            ("10.0.0.0/16", "10.0.0.0/8", false),
            ("0.0.0.0/0", "::1", false),
            ("fd00::/64", "fd00::5", true),
        ] {
            let scope: NameScope = scope.parse().unwrap();
            assert_eq!(scope.covers(&other.parse().unwrap()), is_covered, "{other}");
        }
    }

    #[test]
    fn text_that_would_permit_every_domain_is_rejected() {
        for text in ["", " ", ".", "*", "*.", "h1:9092", "10.0.0.0/33", "a b"] {
            assert!(text.parse::<NameScope>().is_err(), "{text}");
        }
    }
}
