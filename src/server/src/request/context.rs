//! The context that a handler receives with each request.
//!
//! The router creates a [`RequestContext`] when it decodes a request. The context owns the
//! request's memory reservations until [`RequestContext::reply`] hands them to the reply. The
//! `security` module adds the methods for authorization and quotas.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use tailwater_broker::response_memory::ResponseReservation;
use tailwater_wire::{Encoded, RequestHeader};

use super::Session;
use crate::memory::admission::Admission;
use crate::net::connection::Reply;
use crate::observability::request_stages::Stages;
use crate::observability::slow_request::SlowRequestInfo;

/// The header, session and resources of a request.
pub(crate) struct RequestContext {
    pub(crate) header: RequestHeader,
    pub(crate) client_id: Option<Arc<str>>,
    /// The state of the connection, such as its principal.
    pub(crate) session: Rc<Session>,
    /// The size of the request as it was received, without its length prefix.
    pub(crate) frame_bytes: usize,
    /// The memory and the permits that the request holds.
    pub(crate) admission: RefCell<Admission>,
    /// Whether the client was lagging (slow to read its responses) when the request queued for the
    /// permit to build a large response.
    pub(crate) lags: Cell<bool>,
    /// Set by a handler to close the connection after its response.
    pub(crate) closes_connection: Cell<bool>,
}

impl RequestContext {
    /// Builds the reply and moves the request's resources into it. `reservation` covers the
    /// response's memory. Without a response, the connection is closed.
    pub(crate) fn reply(
        &self,
        response: Option<Encoded>,
        reservation: Option<ResponseReservation>,
    ) -> Reply {
        let mut admission = self.admission.take();
        admission.responded(reservation);
        Reply {
            then_close: response.is_none() || self.closes_connection.get(),
            then_continue: false,
            response: response.unwrap_or_default(),
            admission,
            slow_request: None,
        }
    }

    /// Returns the details to record if the request is slow, or if its client has every request
    /// recorded. `subject` describes what the request is about, such as a partition.
    pub(crate) fn slow_request(
        &self,
        stages: &Stages,
        subject: impl FnOnce() -> String,
    ) -> Option<Box<SlowRequestInfo>> {
        SlowRequestInfo::of(
            self.client_id.as_ref(),
            self.session.explains(),
            stages,
            subject,
        )
    }
}
