//! A Tailwater extension that lets an admin client check whether a user has a given password,
//! without sending the password. It uses private tagged fields of DescribeUserScramCredentials.
//!
//! The request carries a *candidate*: the `StoredKey` of RFC 5802 that the client has derived from
//! the password. Each credential in the response carries its salt, and says whether the candidate
//! equals its stored key. A client needs the salt to derive the candidate, so it first sends a
//! request with an empty candidate.
//!
//! Kafka's protocol returns nothing about a credential that a client could compare. Logging in as
//! each user would fill the audit log, and returning a hash would allow offline guessing. The
//! broker responds only to a caller with `Alter` on the cluster, who could replace the password
//! anyway.

use bytes::Bytes;

use crate::messages::DescribeUserScramCredentialsRequest;
use crate::messages::describe_user_scram_credentials_response::CredentialInfo;

/// The tag of both fields. In the response, the value is a byte that is 1 for a match, and then the
/// salt.
pub(crate) const CREDENTIAL_CHECK_TAG: u16 = 10_030;

/// The result of the comparison for one credential.
#[derive(Debug)]
pub struct CredentialCheck<'a> {
    /// Whether the candidate is the credential's key.
    pub is_match: bool,
    /// The credential's salt.
    pub salt: &'a [u8],
}

/// Adds a candidate to a request.
pub fn with_candidate(
    request: DescribeUserScramCredentialsRequest,
    key: &[u8],
) -> DescribeUserScramCredentialsRequest {
    request.with_unknown_tagged_field(CREDENTIAL_CHECK_TAG.into(), Bytes::copy_from_slice(key))
}

/// Returns a request's candidate.
pub fn candidate(request: &DescribeUserScramCredentialsRequest) -> Option<Bytes> {
    request
        .unknown_tagged_fields
        .get(&CREDENTIAL_CHECK_TAG.into())
        .cloned()
}

impl<'a> CredentialCheck<'a> {
    /// Adds the result to a credential's description.
    pub fn add_to(&self, info: CredentialInfo) -> CredentialInfo {
        let value = [&[u8::from(self.is_match)][..], self.salt].concat();
        info.with_unknown_tagged_field(CREDENTIAL_CHECK_TAG.into(), value.into())
    }

    /// Returns the result, if the broker has made the comparison.
    pub fn of(info: &'a CredentialInfo) -> Option<Self> {
        let (flag, salt) = info
            .unknown_tagged_fields
            .get(&CREDENTIAL_CHECK_TAG.into())?
            .split_first()?;
        Some(Self {
            is_match: *flag == 1,
            salt,
        })
    }
}
