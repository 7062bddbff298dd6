//! Limits the memory of responses that clients have not read yet, so that slow readers of large
//! pages cannot exhaust it.
//!
//! The middleware [`charge`] takes one semaphore permit for each byte of a large response, and ties
//! the permits to the body's buffer.

use std::sync::Arc;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::ConsoleError;

/// Maximum total size of unsent large responses. Further ones are replaced with status 503.
pub(crate) const UNSENT_BYTES_MAX: usize = 128 << 20;
/// Responses up to this size are always sent. The connection limit bounds their memory.
const SMALL_BYTES_MAX: u32 = 128 << 10;

/// A body that holds its share of the budget until the server has written or dropped its last byte.
struct ChargedBody {
    bytes: Box<[u8]>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for ChargedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Charges a response to `budget`, which has one permit per byte. Streamed responses (the live
/// tails of topics) are not charged: their size is unknown, and they have their own limit.
pub(crate) async fn charge(State(budget): State<Arc<Semaphore>>, response: Response) -> Response {
    let size = response.body().size_hint().exact().unwrap_or(0);
    let size = u32::try_from(size).unwrap_or(u32::MAX);
    if size <= SMALL_BYTES_MAX {
        return response;
    }

    let Ok(permit) = budget.try_acquire_many_owned(size) else {
        let message = ConsoleError::Busy("memory for large pages").to_string();
        return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    };

    // Attach the permit to the body's bytes, so that it is released when they are freed.
    let (parts, body) = response.into_parts();
    let Ok(bytes) = to_bytes(body, UNSENT_BYTES_MAX).await else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let body = Bytes::from_owner(ChargedBody {
        bytes: Vec::from(bytes).into_boxed_slice(),
        _permit: permit,
    });
    Response::from_parts(parts, Body::from(body))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn rejects_large_responses_until_earlier_ones_are_sent() {
        const LARGE: usize = 1 << 20;
        let budget = Arc::new(Semaphore::new(LARGE));
        let respond = |size| {
            let response = vec![0_u8; size].into_response();
            let charged = charge(State(Arc::clone(&budget)), response);
            charged.now_or_never().unwrap()
        };
        let unsent = to_bytes(respond(LARGE).into_body(), LARGE).now_or_never();
        assert_eq!(respond(LARGE).status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(respond(100).status(), StatusCode::OK);
        assert_eq!(unsent.unwrap().unwrap().len(), LARGE);
        assert_eq!(respond(LARGE).status(), StatusCode::OK);
    }
}
