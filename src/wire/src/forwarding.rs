//! A private tagged field of ApiVersions that lets a proxy name the client for which it makes
//! requests.
//!
//! Tailwater's services, such as its HTTP API, make Kafka requests on behalf of their own clients.
//! The broker would see only the service's address, so the service sends [`forwarding_request`]
//! after it has authenticated. The broker then allows a request only if the ACLs allow it from both
//! the client's address and the connection's address. Its response lists the addresses that the
//! principal's ACLs name ([`AclHosts`]).
//!
//! The field cannot add a permission, so its sender need not be trusted. Other brokers ignore the
//! field (KIP-482).

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::client_messages::{ApiVersionsRequest, ApiVersionsResponse};

/// The tag of the field. In a request, the value is the client's address as text. In a response, it
/// is the [`AclHosts`]: addresses separated by spaces, or `*`.
pub(crate) const FORWARDING_TAG: u16 = 10_003;
/// The first version with tagged fields.
pub const FORWARDING_VERSION: i16 = 3;
/// The most addresses that a response lists.
const HOSTS_MAX: usize = 1024;

/// The addresses that a principal's ACLs name. The principal has the same permissions from all
/// other addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AclHosts {
    /// These addresses.
    Listed(BTreeSet<IpAddr>),
    /// Possibly any address, because there are too many to list.
    Any,
}

impl Default for AclHosts {
    fn default() -> Self {
        Self::Listed(BTreeSet::new())
    }
}

impl FromIterator<IpAddr> for AclHosts {
    fn from_iter<I: IntoIterator<Item = IpAddr>>(hosts: I) -> Self {
        let mut hosts = hosts.into_iter().fuse();
        let listed = hosts.by_ref().take(HOSTS_MAX).collect();
        if hosts.next().is_some() {
            Self::Any
        } else {
            Self::Listed(listed)
        }
    }
}

impl AclHosts {
    /// Returns whether an ACL may name `address`.
    pub fn contains(&self, address: IpAddr) -> bool {
        match self {
            Self::Listed(hosts) => hosts.contains(&address.to_canonical()),
            Self::Any => true,
        }
    }

    /// Adds the addresses to a response.
    pub fn add_to(&self, response: ApiVersionsResponse) -> ApiVersionsResponse {
        let text = match self {
            Self::Listed(hosts) => Vec::from_iter(hosts.iter().map(IpAddr::to_string)).join(" "),
            Self::Any => "*".to_owned(),
        };
        response.with_unknown_tagged_field(FORWARDING_TAG.into(), text.into())
    }

    /// Returns the addresses in a response, or `None` if the broker has ignored the request's
    /// field.
    pub fn from_response(response: &ApiVersionsResponse) -> Option<Self> {
        let field = response.unknown_tagged_fields.get(&FORWARDING_TAG.into())?;
        let text = String::from_utf8_lossy(field);

        // `*` does not parse as an address, so it becomes `Any`, like any other invalid list.
        let hosts: Result<Self, _> = text.split_whitespace().map(str::parse::<IpAddr>).collect();
        Some(hosts.unwrap_or(Self::Any))
    }
}

/// Returns the request that names `client`. It must follow authentication, and applies until the
/// connection ends.
pub fn forwarding_request(client: IpAddr) -> ApiVersionsRequest {
    private_request(FORWARDING_TAG, client.to_string().into_bytes())
}

/// Returns an ApiVersions request of [`FORWARDING_VERSION`] with one private field.
pub(crate) fn private_request(tag: u16, value: Vec<u8>) -> ApiVersionsRequest {
    ApiVersionsRequest::default()
        .with_client_software_name("tailwater".into())
        .with_client_software_version(env!("CARGO_PKG_VERSION").into())
        .with_unknown_tagged_field(tag.into(), value.into())
}

/// Returns the client's address from the value of a request's field, if the value is valid.
pub(crate) fn parse_client(value: &[u8]) -> Option<IpAddr> {
    str::from_utf8(value).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_hosts_stand_for_all() {
        let address = |number: usize| IpAddr::from((number as u128).to_be_bytes());
        for count in [0, HOSTS_MAX, HOSTS_MAX + 1] {
            let hosts = AclHosts::from_iter((0..count).map(address));
            assert_eq!(hosts.contains(address(count)), count > HOSTS_MAX);
            let response = hosts.add_to(ApiVersionsResponse::default());
            assert_eq!(AclHosts::from_response(&response), Some(hosts));
        }
    }
}
