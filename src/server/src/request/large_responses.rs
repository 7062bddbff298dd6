//! Limits the memory for responses other than Produce and Fetch. The router calls
//! [`LargeResponses::acquire_permit`] before a handler, and [`LargeResponses::encode`] after it.
//!
//! The size of a response is known only after its handler has built it. A *shard* (server thread)
//! therefore builds only one potentially large response at a time per queue: the request waits for
//! the queue's permit, and keeps the permit until memory has been reserved for the encoded bytes.
//!
//! There are four queues. Responses from the shard's own metadata image are separate from the
//! others, so that they never wait for a disk or another shard. Each kind has one queue for slow
//! readers (clients that *lag*) and one for all other clients, so that a client that reads never
//! waits behind a client that does not. Each queue serves its users in turn.
//!
//! Three limits apply, and a handler cannot bypass them:
//! - The part of a response that mirrors its request is covered by the request's *working memory*,
//!   which the router reserves before it decodes a large request.
//! - State that a request can ask for repeatedly is available only through a [`ResponseBudget`].
//! - [`LargeResponses::encode`] measures every response, and reserves memory before it encodes.
//!
//! Stalled connections are closed according to how many requests wait for memory. While the holder
//! of a permit waits for memory, the requests that are queued behind it count as waiting too.

use std::cell::Cell;

use tailwater_broker::ResponseBudget;
use tailwater_broker::response_memory::ResponseMemory;
use tailwater_shards::{Counter, Instant, count, now, spawn_blocking, yield_if_due};
use tailwater_wire::{MeasuredResponse, Response};

use crate::constants::{
    INLINE_ENCODE_BYTES_MAX, LIMIT_WARNING_INTERVAL, REPLY_UNCHARGED_BYTES,
    RESPONSE_BUILD_BYTES_MIN, RESPONSE_BYTES_LIMIT_MIN,
};
use crate::fair_queue::{FairPermit, FairSemaphore};
use crate::net::connection::Reply;
use crate::request::RequestContext;
use crate::request::api_table::{Api, ResponseClass};
use crate::request::router::encoded;

/// A shard's queues for large responses, and the memory that they share.
pub(crate) struct LargeResponses {
    /// The queues for [`ResponseClass::FromImage`].
    from_image: Queue,
    /// The queues for the responses that may wait for other shards or the disk.
    others: Queue,
    /// Admits one large request at a time from lagging clients (slow readers), so that they cannot
    /// fill the queue for working memory.
    lagging_requests: FairSemaphore,
    memory: ResponseMemory,
    /// The size of a [`ResponseBudget`], in bytes.
    build_bytes_max: usize,
    /// The size of the last large response: the estimate for the next one.
    bytes_last: Cell<u64>,
    /// When the last warning was logged.
    warned_at: Cell<Option<Instant>>,
}

/// The build permits for one kind of response: one for clients that read promptly, and one for slow
/// readers.
struct Queue {
    prompt: FairSemaphore,
    lagging: FairSemaphore,
}

impl Queue {
    fn new() -> Self {
        Self {
            prompt: FairSemaphore::new(1, 1),
            lagging: FairSemaphore::new(1, 1),
        }
    }
}

impl LargeResponses {
    pub(crate) fn new(memory: ResponseMemory, build_bytes: u64) -> Self {
        Self {
            from_image: Queue::new(),
            others: Queue::new(),
            lagging_requests: FairSemaphore::new(1, 1),
            memory,
            build_bytes_max: usize::try_from(build_bytes).unwrap_or(usize::MAX),
            bytes_last: Cell::new(REPLY_UNCHARGED_BYTES as u64),
            warned_at: Cell::new(None),
        }
    }

    /// Admits the large requests of lagging clients one at a time. The router calls this before it
    /// reserves a request's working memory.
    ///
    /// Such a request may hold its working memory while it waits a long time for response memory.
    /// Several of them could take all working memory from the other clients.
    pub(crate) async fn admit_lagging(&self, context: &RequestContext) {
        // These requests are exempt: they hold no working memory while they wait in `encode`, or do
        // not go through these queues.
        if let ResponseClass::FromMembers | ResponseClass::Charged =
            Api::of(context.header.api).response_class
        {
            return;
        }

        let permit = self.wait_in(&self.lagging_requests, context, true).await;
        context.admission.borrow_mut().take_lagging_permit(permit);
    }

    /// Waits for the permit to build a response of this class, unless the class needs none.
    ///
    /// The requests of all users queue for this permit. Its holder must therefore not wait for
    /// anything that a client controls.
    pub(crate) async fn acquire_permit(
        &self,
        context: &RequestContext,
        class: ResponseClass,
        lags: bool,
    ) {
        context.lags.set(lags);
        let queue = match class {
            ResponseClass::FromImage => &self.from_image,
            ResponseClass::FromOthers | ResponseClass::Budgeted => &self.others,
            ResponseClass::Small | ResponseClass::FromMembers | ResponseClass::Charged => return,
        };

        let queue = if lags { &queue.lagging } else { &queue.prompt };
        let permit = self.wait_in(queue, context, lags).await;
        context.admission.borrow_mut().take_build_permit(permit);
    }

    /// Waits for the permit of `queue`. Meanwhile, the request and its user count as waiting for
    /// the response memory that `lags` selects. The holder of the permit may be waiting for memory
    /// that its own user holds, and must not shield that user from eviction.
    async fn wait_in(
        &self,
        queue: &FairSemaphore,
        context: &RequestContext,
        lags: bool,
    ) -> FairPermit {
        let session = &context.session;
        let _queued = self.memory.queue(self.bytes_last.get(), lags);
        let waiting = self.memory.waiting_principals(lags);
        let principal = session.control.usage.principal();
        let _entry = principal.map(|principal| waiting.enter(principal));

        queue.acquire(&session.access.queue_owner()).await
    }

    /// Creates the memory budget for building a response. The request must hold the large-response
    /// permit.
    ///
    /// # Panics
    /// If the API's response class is not [`ResponseClass::Budgeted`]: the memory plan allows for
    /// one budget per queue of that class.
    pub(crate) fn budget(&self, context: &RequestContext) -> ResponseBudget {
        let api = context.header.api;
        assert_eq!(
            Api::of(api).response_class,
            ResponseClass::Budgeted,
            "{api:?} must be `Budgeted` in the API table"
        );

        let bytes = if context.lags.get() {
            self.build_bytes_max / 2
        } else {
            self.build_bytes_max
        };
        ResponseBudget::new(bytes.max(RESPONSE_BUILD_BYTES_MIN))
    }

    /// Reserves response memory for `response` if it is large, encodes it, and returns the reply.
    /// If the response is too large or cannot be encoded, the reply is empty and closes the
    /// connection.
    pub(crate) async fn encode(
        &self,
        context: &RequestContext,
        response: Response,
        lags: impl Fn() -> bool,
    ) -> Reply {
        let header = &context.header;
        if Api::of(header.api).response_class == ResponseClass::FromMembers {
            // The request may have waited minutes for other group members, so it acquires the
            // permit only now.
            context.admission.borrow_mut().release_working();
            self.acquire_permit(context, ResponseClass::FromImage, lags())
                .await;
        }

        // Measure the response, and give up if it could never get its memory.
        let Some(response) = encoded(header, MeasuredResponse::new(header, response)) else {
            return context.reply(None, None);
        };
        let bytes = response.total_bytes();
        let limit = self
            .memory
            .reply_bytes_max()
            .max(RESPONSE_BYTES_LIMIT_MIN as u64);
        if bytes as u64 > limit {
            count(Counter::ResponsesTooLarge);
            let reason = format!(
                "the {:?} response has {bytes} bytes and the limit is {limit}; request less or \
                 raise --memory",
                header.api
            );
            self.warn(context, &reason);
            // Even dropping such a response takes too long for the shard.
            spawn_blocking(move || drop(response)).await;
            return context.reply(None, None);
        }

        let mut reservation = None;
        if bytes > REPLY_UNCHARGED_BYTES {
            self.bytes_last.set(bytes as u64);
            let principal = context.session.control.usage.principal();
            let memory = self.memory.clone().for_principal(principal);
            reservation = Some(memory.reserve(bytes as u64, lags()).await);

            // Building and measuring a large response may have used up the task's time.
            yield_if_due().await;
        }

        let result = if bytes > INLINE_ENCODE_BYTES_MAX {
            spawn_blocking(move || response.encode()).await
        } else {
            response.encode()
        };
        context.admission.borrow_mut().release_working();

        match encoded(header, result) {
            Some(response) => context.reply(Some(response), reservation),
            None => context.reply(None, None),
        }
    }

    /// Logs that a connection is closed because of a memory limit, at most once per
    /// [`LIMIT_WARNING_INTERVAL`].
    pub(crate) fn warn(&self, context: &RequestContext, reason: &dyn std::fmt::Display) {
        let is_due = |last: Instant| now() - last >= LIMIT_WARNING_INTERVAL;
        if self.warned_at.get().is_none_or(is_due) {
            self.warned_at.set(Some(now()));
            let peer = context.session.peer().map(tracing::field::display);
            tracing::warn!(peer, %reason, "closing connection: memory limit exceeded");
        }
    }
}
