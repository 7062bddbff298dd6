//! The owner of a delegation token or a bearer token, which Tailwater adds to the last
//! SaslAuthenticate response as a private tagged field.
//!
//! Tailwater's services, such as its HTTP API, authenticate to the broker with their own clients'
//! credentials. They need the owner in order to count all tokens of one user against the same
//! limits, and to log the name that ACLs use: only the broker knows which claim of a bearer token
//! holds that name. Kafka gives a token's holder no way to learn the owner, and Kafka's clients
//! ignore the field (KIP-482).

use crate::messages::SaslAuthenticateResponse;

/// The tag of the field. Its value is the user name in UTF-8.
pub(crate) const TOKEN_OWNER_TAG: u16 = 10_002;

/// Adds the owner's user name to a response. Versions below 2 have no tagged fields, and omit it.
pub fn with_token_owner(
    response: SaslAuthenticateResponse,
    owner: &str,
) -> SaslAuthenticateResponse {
    response.with_unknown_tagged_field(TOKEN_OWNER_TAG.into(), owner.to_owned().into())
}

/// Returns the owner's user name, if the response has a valid one.
pub fn token_owner(response: &SaslAuthenticateResponse) -> Option<&str> {
    let fields = &response.unknown_tagged_fields;
    str::from_utf8(fields.get(&TOKEN_OWNER_TAG.into())?).ok()
}
