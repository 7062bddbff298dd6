//! Large answers that are no fetch: one at a time.
//!
//! How large an answer is is known once it is there, and then it may have to wait for reply memory.
//! So that only one waits while nothing counts it, an answer that may be large is made in its turn:
//! the turn ends when its memory is reserved. There are lines of their own for answers that come
//! from this shard's own image, so that they never wait for a disk or another shard, and for
//! readers that lag, so that who reads does not wait behind who does not.
//!
//! Who waits for a turn while somebody waits for memory counts as waiting for memory too.

use std::cell::Cell;

use tailwater_broker::fetch::{HeldReply, ReplyMemory};
use tailwater_shards::sync::Semaphore;
use tailwater_wire::Request;

use crate::apis::{Answer, Api};
use crate::handlers::metadata;
use crate::limits::{LARGE_REQUEST_BYTES, REPLY_UNCHARGED_BYTES};
use crate::router::RequestContext;
use crate::shard::Shard;

/// The lines of a shard, and the memory that all of them lead to.
pub(crate) struct LargeReplies {
    from_image: Line,
    others: Line,
    memory: ReplyMemory,
    /// What the last large answer had: what the next may be expected to want.
    bytes_last: Cell<u64>,
}

struct Line {
    prompt: Semaphore,
    lagging: Semaphore,
}

impl Line {
    fn new() -> Self {
        Self {
            prompt: Semaphore::new(1),
            lagging: Semaphore::new(1),
        }
    }
}

impl LargeReplies {
    pub(crate) fn new(memory: ReplyMemory) -> Self {
        Self {
            from_image: Line::new(),
            others: Line::new(),
            memory,
            bytes_last: Cell::new(REPLY_UNCHARGED_BYTES as u64),
        }
    }

    /// Waits for the turn of a request whose answer may be large.
    pub(crate) async fn turn(
        &self,
        shard: &Shard,
        context: &RequestContext,
        request: &Request,
        lags: bool,
    ) {
        let answer = match request {
            Request::Metadata(request) if metadata::creates(shard, request) => Answer::FromOthers,
            _ => Api::of(context.header.api).answer,
        };
        let line = match answer {
            Answer::FromImage => &self.from_image,
            Answer::FromOthers => &self.others,
            Answer::Small if context.frame_bytes > LARGE_REQUEST_BYTES => &self.others,
            Answer::Small | Answer::FromMembers | Answer::Charged => return,
        };
        self.turn_in(line, context, lags).await;
    }

    /// The answer is there and has yet to be encoded: one that had to wait for other members waits for its
    /// turn only now.
    pub(crate) async fn turn_when_there(&self, context: &RequestContext, lags: bool) {
        if matches!(Api::of(context.header.api).answer, Answer::FromMembers) {
            self.turn_in(&self.from_image, context, lags).await;
        }
    }

    async fn turn_in(&self, line: &Line, context: &RequestContext, lags: bool) {
        let line = if lags { &line.lagging } else { &line.prompt };
        let _queued = self.memory.queue(self.bytes_last.get(), lags);
        let turn = line.acquire(1).await;
        context.admission.borrow_mut().take_turn(turn);
    }

    /// What an answer may weigh while it is made: as much as one may hold when it is sent.
    pub(crate) fn bytes_max(&self) -> usize {
        usize::try_from(self.memory.reply_bytes_max()).unwrap_or(usize::MAX)
    }

    /// Reply memory for an answer of so many bytes that is there already, if it is large.
    pub(crate) async fn charge(&self, bytes: usize, lags: bool) -> Option<HeldReply> {
        if bytes <= REPLY_UNCHARGED_BYTES {
            return None;
        }
        self.bytes_last.set(bytes as u64);
        Some(self.memory.reserve(bytes as u64, lags).await)
    }
}
