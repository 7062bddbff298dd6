//! The mapping of errors to gRPC's status codes.

use tailwater_feed::api::error::{ApiError, TOPIC_RECREATED};
use tailwater_service::{MemoryReservation, reserve_memory};
use tonic::{Code, Status};

/// The limit on a status message. The message is percent-encoded in a trailer, and clients reject
/// more than 8 KiB of trailers.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1024;

/// Converts an error of the shared API, by its HTTP status.
pub(crate) fn to_status(error: impl Into<ApiError>) -> Status {
    let error: ApiError = error.into();
    let code = match error.status().as_u16() {
        _ if error.error_code == TOPIC_RECREATED => Code::FailedPrecondition,
        400 | 422 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        408 | 504 => Code::DeadlineExceeded,
        409 => Code::FailedPrecondition,
        410 => Code::OutOfRange,
        413 | 429 => Code::ResourceExhausted,
        501 => Code::Unimplemented,
        503 => Code::Unavailable,
        _ => Code::Internal,
    };
    Status::new(
        code,
        &error.message[..error.message.floor_char_boundary(MESSAGE_BYTES_MAX)],
    )
}

pub(crate) fn too_many(what: &str) -> Status {
    to_status(ApiError::limit(what))
}

pub(crate) fn shutting_down() -> Status {
    Status::unavailable("the gateway is shutting down")
}

/// Calls [`reserve_memory`], and fails with `RESOURCE_EXHAUSTED`.
pub(crate) fn reserve(principal: &str, bytes: usize) -> Result<MemoryReservation, Status> {
    reserve_memory(principal, bytes).map_err(|error| Status::resource_exhausted(error.to_string()))
}

#[cfg(test)]
mod tests;
