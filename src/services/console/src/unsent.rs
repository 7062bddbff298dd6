//! Limits the memory of responses that clients have not read yet, so that slow readers of large
//! pages cannot exhaust it.
//!
//! [`charge`] reserves the memory of a large response, and ties the reservation to the body's
//! buffer.

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use tailwater_service::with_permit;

use crate::error::ConsoleError;

/// Responses up to this size are always sent. The connection limit bounds their memory.
const SMALL_BYTES_MAX: usize = 128 << 10;

/// Calls `reserve` with a response's size in bytes, and replaces the response with status 503 if
/// that fails. Streamed responses (the live tails of topics) are not charged: their size is
/// unknown, and they have their own limit.
pub(crate) async fn charge<P: Send + 'static>(
    response: Response,
    reserve: impl FnOnce(usize) -> Option<P>,
) -> Response {
    let size = response.body().size_hint().exact().unwrap_or(0);
    let size = usize::try_from(size).unwrap_or(usize::MAX);
    if size <= SMALL_BYTES_MAX {
        return response;
    }

    let Some(permit) = reserve(size) else {
        let message = ConsoleError::Busy("memory for large pages").to_string();
        return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    };

    // Attach the permit to the body's bytes, so that it is released when they are freed.
    let (parts, body) = response.into_parts();
    let Ok(bytes) = to_bytes(body, size).await else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let mut bytes = Vec::from(bytes);
    bytes.shrink_to_fit();
    let body = with_permit(bytes, permit);
    Response::from_parts(parts, Body::from(body))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tailwater_service::Quota;

    use super::*;

    #[test]
    fn rejects_large_responses_until_earlier_ones_are_sent() {
        const LARGE: usize = 1 << 20;
        let budget = Quota::new(3 * LARGE);
        let respond = |size| {
            let response = vec![0_u8; size].into_response();
            let charged = charge(response, |bytes| {
                budget.try_acquire_many(String::new(), bytes)
            });
            charged.now_or_never().unwrap()
        };
        let unsent = to_bytes(respond(LARGE).into_body(), LARGE).now_or_never();
        assert_eq!(respond(LARGE).status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(respond(100).status(), StatusCode::OK);
        assert_eq!(unsent.unwrap().unwrap().len(), LARGE);
        assert_eq!(respond(LARGE).status(), StatusCode::OK);
    }
}
