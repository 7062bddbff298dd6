//! Request processing that all APIs share: decoding, dispatch through the API table, a request's
//! context, and the queues that limit expensive work.
//!
//! Code for a single API belongs in `handlers`.

pub(crate) mod api_table;
mod context;
pub(crate) mod large_responses;
pub(crate) mod regex_queue;
pub(crate) mod router;
mod session;

pub(crate) use context::RequestContext;
pub(crate) use session::{ConnectionSlot, DetachedSession, FetchAuthorization, Session};
