//! Limits the memory of responses that clients have not read yet, so that slow readers of large
//! pages cannot exhaust it.
//!
//! [`charge`] takes one permit of the user's share for each byte of a large response, and ties the
//! permits to the body's buffer.

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use tailwater_service::{Quota, with_permit};

use crate::error::ConsoleError;

/// Maximum total size of unsent large responses. Further ones are replaced with status 503.
pub(crate) const UNSENT_BYTES_MAX: usize = 128 << 20;
/// Responses up to this size are always sent. The connection limit bounds their memory.
const SMALL_BYTES_MAX: usize = 128 << 10;

/// Charges a response to `budget`, which has one permit per byte. Streamed responses (the live
/// tails of topics) are not charged: their size is unknown, and they have their own limit.
pub(crate) async fn charge(budget: &Quota, owner: String, response: Response) -> Response {
    let size = response.body().size_hint().exact().unwrap_or(0);
    let size = usize::try_from(size).unwrap_or(usize::MAX);
    if size <= SMALL_BYTES_MAX {
        return response;
    }

    let Some(permit) = budget.try_acquire_many(owner, size) else {
        let message = ConsoleError::Busy("memory for large pages").to_string();
        return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    };

    // Attach the permit to the body's bytes, so that it is released when they are freed.
    let (parts, body) = response.into_parts();
    let Ok(bytes) = to_bytes(body, UNSENT_BYTES_MAX).await else {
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

    use super::*;

    #[test]
    fn rejects_large_responses_until_earlier_ones_are_sent() {
        const LARGE: usize = 1 << 20;
        let budget = Quota::new(3 * LARGE);
        let respond = |size| {
            let response = vec![0_u8; size].into_response();
            let charged = charge(&budget, String::new(), response);
            charged.now_or_never().unwrap()
        };
        let unsent = to_bytes(respond(LARGE).into_body(), LARGE).now_or_never();
        assert_eq!(respond(LARGE).status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(respond(100).status(), StatusCode::OK);
        assert_eq!(unsent.unwrap().unwrap().len(), LARGE);
        assert_eq!(respond(LARGE).status(), StatusCode::OK);
    }
}
