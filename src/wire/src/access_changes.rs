//! Private tagged fields with which a service learns whose credentials or ACLs have changed.
//!
//! Tailwater's services, such as the MQTT gateway, keep connections of many users open, and must
//! close them when a password or an ACL changes. Logging in as each user again and again would cost
//! as much as there are users. A service instead asks for all changes with one request:
//!
//! 1. The response to [`identity_request`], or to a [forwarding request](crate::forwarding), has
//!    the connection's [`Identity`]: the metadata version at which it was authenticated, and its
//!    *subjects*.
//! 2. The response to [`changes_request`] lists the subjects that have changed since a version.
//!
//! A subject is a keyed hash of a principal's name, so that a user does not learn other users'
//! names. Other brokers ignore the fields (KIP-482).

use std::collections::BTreeMap;

use tailwater_codec::disk::{Reader, Writer};

use crate::client_messages::{ApiVersionsRequest, ApiVersionsResponse, DescribeAclsResponse};
use crate::forwarding::private_request;

/// The tag of the [`Identity`] in an ApiVersions response, and of an empty field that requests it.
pub(crate) const IDENTITY_TAG: u16 = 10_080;
/// The tag of the version in an ApiVersions request, and of the [`AccessChanges`] in its response.
pub(crate) const ACCESS_CHANGES_TAG: u16 = 10_081;
/// The tag of the roles' members in a DescribeAcls response.
pub(crate) const ROLES_TAG: u16 = 10_082;

/// The encoded size of an empty string or list.
const LENGTH_BYTES: usize = size_of::<u32>();
/// The encoded size of an [`AccessChange`].
const CHANGE_BYTES: usize = 2 * size_of::<u64>() + 1;

/// The users that a change concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject(pub u64);

impl Subject {
    /// All users.
    pub const EVERYONE: Self = Self(0);
    /// The MQTT gateway, which applies the MQTT rules itself.
    pub const MQTT_RULES: Self = Self(1);
}

/// A version of a broker's metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetadataVersion {
    /// The ID of the sequence in which `number` counts. All nodes of a cluster have the same, and a
    /// standalone broker has a new one after each startup.
    pub history: u64,
    /// The position in that sequence.
    pub number: u64,
}

/// An authenticated connection, as the broker sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The user's name in ACLs, without `User:`.
    pub user: String,
    /// The user's groups according to the identity provider, as `Group:NAME`.
    pub groups: Vec<String>,
    /// The version when authentication began. The broker's decisions are at least this recent.
    pub version: MetadataVersion,
    /// The subject of the user, and then those of the user's roles. The list is empty if the broker
    /// does not report the changes of these credentials.
    pub subjects: Vec<Subject>,
}

/// A change of credentials or ACLs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccessChange {
    /// The [`MetadataVersion::number`] of the first version that has the change.
    pub version: u64,
    /// The users that it concerns.
    pub subject: Subject,
    /// Whether it concerns what a service learns when it logs in: the password, the roles, the
    /// hosts in ACLs, or the operations on the cluster. Otherwise it concerns only other ACLs.
    pub affects_login: bool,
}

/// The changes after a requested version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessChanges {
    /// The version up to which `changes` is complete.
    pub through: MetadataVersion,
    /// Whether the broker has later changes, which did not fit.
    pub has_more: bool,
    /// The changes, oldest first.
    pub changes: Vec<AccessChange>,
}

impl MetadataVersion {
    fn encode(self, out: &mut Writer) {
        out.u64(self.history);
        out.u64(self.number);
    }

    fn decode(from: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            history: from.u64().ok()?,
            number: from.u64().ok()?,
        })
    }
}

fn encode_strings(strings: &[String], out: &mut Writer) {
    out.count(strings.len());
    for text in strings {
        out.str(text);
    }
}

fn decode_strings(from: &mut Reader<'_>) -> Option<Vec<String>> {
    let count = from.count(LENGTH_BYTES).ok()?;
    (0..count)
        .map(|_| from.str().ok().map(str::to_owned))
        .collect()
}

impl Identity {
    /// Adds the identity to a response.
    pub fn add_to(&self, response: ApiVersionsResponse) -> ApiVersionsResponse {
        let mut out = Writer::default();
        out.str(&self.user);
        encode_strings(&self.groups, &mut out);
        self.version.encode(&mut out);
        out.count(self.subjects.len());
        for subject in &self.subjects {
            out.u64(subject.0);
        }
        response.with_unknown_tagged_field(IDENTITY_TAG.into(), out.into_vec().into())
    }

    /// Returns the identity in a response, or `None` if it has no valid one.
    pub fn from_response(response: &ApiVersionsResponse) -> Option<Self> {
        let mut from = Reader::new(response.unknown_tagged_fields.get(&IDENTITY_TAG.into())?);
        let user = from.str().ok()?.to_owned();
        let groups = decode_strings(&mut from)?;
        let version = MetadataVersion::decode(&mut from)?;

        let mut subjects = Vec::new();
        for _ in 0..from.count(size_of::<u64>()).ok()? {
            subjects.push(Subject(from.u64().ok()?));
        }
        Some(Self {
            user,
            groups,
            version,
            subjects,
        })
    }
}

impl AccessChanges {
    /// Adds the changes to a response.
    pub fn add_to(&self, response: ApiVersionsResponse) -> ApiVersionsResponse {
        let mut out = Writer::default();
        self.through.encode(&mut out);
        out.u8(self.has_more.into());
        out.count(self.changes.len());
        for change in &self.changes {
            out.u64(change.version);
            out.u64(change.subject.0);
            out.u8(change.affects_login.into());
        }
        response.with_unknown_tagged_field(ACCESS_CHANGES_TAG.into(), out.into_vec().into())
    }

    /// Returns the changes in a response, or `None` if it has no valid ones.
    pub fn from_response(response: &ApiVersionsResponse) -> Option<Self> {
        let fields = &response.unknown_tagged_fields;
        let mut from = Reader::new(fields.get(&ACCESS_CHANGES_TAG.into())?);
        let through = MetadataVersion::decode(&mut from)?;
        let has_more = from.u8().ok()? != 0;

        let mut changes = Vec::new();
        for _ in 0..from.count(CHANGE_BYTES).ok()? {
            changes.push(AccessChange {
                version: from.u64().ok()?,
                subject: Subject(from.u64().ok()?),
                affects_login: from.u8().ok()? != 0,
            });
        }
        Some(Self {
            through,
            has_more,
            changes,
        })
    }
}

/// Returns the request for the connection's [`Identity`]. It must follow authentication.
pub fn identity_request() -> ApiVersionsRequest {
    private_request(IDENTITY_TAG, Vec::new())
}

/// Returns the request for the changes after the version with the number `after`. It must follow
/// authentication, and needs no permission.
pub fn changes_request(after: u64) -> ApiVersionsRequest {
    private_request(ACCESS_CHANGES_TAG, after.to_be_bytes().to_vec())
}

/// Returns the version's number from the value of a request's field, if the value is valid.
pub(crate) fn parse_after(value: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(value.try_into().ok()?))
}

/// Adds the members of roles to a response. The MQTT gateway needs them to apply a role's rules.
pub fn with_roles(
    response: DescribeAclsResponse,
    roles: &BTreeMap<String, Vec<String>>,
) -> DescribeAclsResponse {
    let mut out = Writer::default();
    out.count(roles.len());
    for (role, members) in roles {
        out.str(role);
        encode_strings(members, &mut out);
    }
    response.with_unknown_tagged_field(ROLES_TAG.into(), out.into_vec().into())
}

/// Returns the members of each role in a response, or `None` if it has no valid list.
pub fn roles(response: &DescribeAclsResponse) -> Option<BTreeMap<String, Vec<String>>> {
    let mut from = Reader::new(response.unknown_tagged_fields.get(&ROLES_TAG.into())?);
    let mut roles = BTreeMap::new();
    for _ in 0..from.count(2 * LENGTH_BYTES).ok()? {
        let role = from.str().ok()?.to_owned();
        roles.insert(role, decode_strings(&mut from)?);
    }
    Some(roles)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_round_trip() {
        let version = MetadataVersion {
            history: 7,
            number: 9,
        };
        let identity = Identity {
            user: "alice".to_owned(),
            groups: vec!["Group:devs".to_owned()],
            version,
            subjects: vec![Subject(5), Subject(6)],
        };
        let changes = AccessChanges {
            through: version,
            has_more: true,
            changes: vec![AccessChange {
                version: 8,
                subject: Subject(5),
                affects_login: true,
            }],
        };
        let response = changes.add_to(identity.add_to(ApiVersionsResponse::default()));
        assert_eq!(Identity::from_response(&response), Some(identity));
        assert_eq!(AccessChanges::from_response(&response), Some(changes));

        let members = BTreeMap::from([("readers".to_owned(), vec!["User:alice".to_owned()])]);
        let response = with_roles(DescribeAclsResponse::default(), &members);
        assert_eq!(roles(&response), Some(members));
    }
}
