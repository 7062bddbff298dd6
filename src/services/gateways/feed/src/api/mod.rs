//! The stateless API that HTTP, gRPC and GraphQL each expose in their own format.
//!
//! Operations check their arguments, run with the caller's credentials, and fail with an
//! [`error::ApiError`].

pub mod audit;
pub mod check;
pub mod error;
pub mod groups;
pub mod metadata;
pub mod read;
pub mod render;
pub mod streams;
pub mod topics;
pub mod write;

use tailwater_service::Quota;

const OWN_CLIENTS_MAX: usize = 256;

/// Creates a gateway's limit, by principal, on the requests that open a Kafka client of their own
/// instead of using a pooled one.
#[must_use]
pub fn own_clients() -> Quota {
    Quota::new(OWN_CLIENTS_MAX)
}
