//! Reads request bodies within limits on size and memory.
//!
//! The request pipeline calls [`read`] for each authenticated request, so that handlers get the
//! whole body at once. The buffer is [reserved](crate::reserve_memory) as it grows, so a request
//! beyond its user's share gets status 503, and a smaller holder can evict its connection. If a
//! request is rejected before its body was read, the pipeline calls [`discard`].

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use tokio::time::timeout;

use crate::{MemoryReservation, ServiceError, resize_memory};

/// Time for which the body of a rejected request is read and discarded.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads a whole body. Its reservation grows as bytes arrive, so that a declared length alone
/// reserves nothing.
pub(crate) async fn read(
    body: &mut Body,
    bytes_max: usize,
    user: &str,
) -> Result<(Bytes, Option<MemoryReservation>), ServiceError> {
    // Reject a declared length above the limit before reading anything. A body without a declared
    // length may grow up to the limit.
    let declared = body.size_hint().exact().map(usize::try_from);
    let capacity_max = declared.unwrap_or(Ok(bytes_max)).unwrap_or(usize::MAX);
    if capacity_max > bytes_max {
        return Err(ServiceError::BodyTooLarge(bytes_max));
    }

    let mut bytes = Vec::new();
    let mut memory = None;
    while let Some(chunk) = next_chunk(body).await {
        let chunk = chunk.map_err(|_| ServiceError::BodyMalformed)?;
        let needed = bytes.len() + chunk.len();
        let reserved = memory.as_ref().map_or(0, MemoryReservation::units);
        if needed > capacity_max {
            return Err(ServiceError::BodyTooLarge(bytes_max));
        }

        // Double the buffer, and reserve the memory before allocating.
        if needed > reserved {
            let capacity = (reserved * 2).clamp(needed, capacity_max);
            resize_memory(user, &mut memory, capacity)?;
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok((bytes.into(), memory))
}

/// Briefly reads the rest of a rejected request. Closing a socket with unread bytes resets the
/// connection, and a client that is still sending would then miss the response.
pub(crate) async fn discard(mut body: Body) {
    let drained = async { while let Some(Ok(_)) = next_chunk(&mut body).await {} };
    // At the timeout, dropping the body closes the connection after the response.
    let _ = timeout(DISCARD_TIMEOUT, drained).await;
}

/// Returns the next bytes of `body`, or `None` at its end. Trailers count as an empty chunk.
async fn next_chunk(body: &mut Body) -> Option<Result<Bytes, axum::Error>> {
    let frame = std::future::poll_fn(|cx| std::pin::Pin::new(&mut *body).poll_frame(cx)).await?;
    Some(frame.map(|frame| frame.into_data().unwrap_or_default()))
}
