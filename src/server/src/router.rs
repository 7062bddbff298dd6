//! From a frame to its handler, and from the handler's answer to a reply. How an API is treated on that
//! way says its row in [`apis`](crate::apis).

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::Either;
use tailwater_broker::fetch::HeldReply;
use tailwater_shards::now;
use tailwater_wire::messages::SaslAuthenticateRequest;
use tailwater_wire::{
    Encoded, Request, RequestFrame, RequestHeader, Response, WireError, encode_response,
};

use crate::admission::Admission;
use crate::apis::{Api, Begins, dispatch};
use crate::connection::{Begun, Control, Decoded, Ending, Reply, Service, Transport};
use crate::handlers::produce::Producing;
use crate::handlers::{self, sasl_authenticate};
use crate::limits::LOGIN_MAX;
use crate::request_memory::Charge;
use crate::security::{Access, Login, Usage};
use crate::shard::Shard;
use crate::stages::Stages;
use crate::whose::{EXPLAINED_CLIENT, Whose};

/// What a connection's requests have in common.
pub(crate) struct Session {
    pub(crate) control: Rc<Control>,
    /// What the client called itself last.
    client_id: RefCell<Option<Arc<str>>>,
    /// Whether it called itself one whose requests are explained.
    explains: Cell<bool>,
    /// Its fetch session, and which rights held when that was checked.
    pub(crate) fetches_at: Cell<Option<(u64, i32)>>,
    /// What its user may do.
    pub(crate) access: Access,
    /// How its user logs in.
    pub(crate) login: Login,
    /// What it uses of its user's quotas.
    pub(crate) usage: Usage,
}

impl Session {
    /// Of a connection that has just come in.
    pub(crate) fn new(control: Rc<Control>, access: Access, login: Login) -> Self {
        let session = Self {
            control,
            client_id: RefCell::default(),
            explains: Cell::new(false),
            fetches_at: Cell::new(None),
            access,
            login,
            usage: Usage::default(),
        };
        if session.login.is_in() {
            session.is_in();
        } else {
            session.control.login_due.set(Some(now() + LOGIN_MAX));
        }
        session
    }

    /// Its user has logged in, or has not had to.
    pub(crate) fn is_in(&self) {
        self.usage.forget();
        let principal = self.access.principal();
        self.control.is_used_by(Arc::clone(principal.full()));
    }

    /// So much may come in one frame until somebody has logged in.
    pub(crate) fn bound_frames(&self, bytes: usize) {
        if !self.login.is_in() {
            self.control.frame_bytes_max.set(bytes);
        }
    }

    /// Who is at the other end; none if that cannot be told any more.
    pub(crate) fn peer(&self) -> Option<SocketAddr> {
        self.control.peer()
    }

    /// Whether operators are told of each request.
    pub(crate) fn explains(&self) -> bool {
        self.explains.get()
    }

    /// The client's name for itself as a request says it, but not in the request's memory.
    fn client_id(&self, said: Option<&str>) -> Option<Arc<str>> {
        let mut last = self.client_id.borrow_mut();
        if last.as_deref() != said {
            *last = said.map(Arc::from);
            let explains = said.is_some_and(|said| said.starts_with(EXPLAINED_CLIENT));
            self.explains.set(explains);
            self.control.calls_itself(last.clone().unwrap_or_default());
        }
        last.clone()
    }
}

/// What a request brings besides its body.
pub(crate) struct RequestContext {
    pub(crate) header: RequestHeader,
    pub(crate) client_id: Option<Arc<str>>,
    pub(crate) session: Rc<Session>,
    pub(crate) frame_bytes: usize,
    pub(crate) admission: RefCell<Admission>,
}

impl RequestContext {
    /// The reply, which takes the admission along. `held` is the answer's memory. Without an answer the
    /// connection ends.
    pub(crate) fn reply(
        &self,
        answer: Option<Encoded>,
        held: Option<HeldReply>,
        stages: Stages,
    ) -> Reply {
        let mut admission = self.admission.take();
        admission.answered(held);
        Reply {
            then_close: answer.is_none(),
            answer,
            admission,
            stages,
            whose: None,
        }
    }
}

/// A decoded request. It stays in one place on its way, and a produce until it is answered.
pub(crate) struct Incoming {
    pub(crate) context: RequestContext,
    pub(crate) body: Request,
    /// Of a produce that the broker has.
    pub(crate) producing: Option<Producing>,
}

/// One connection's way to the handlers.
pub(crate) struct Router {
    shard: Rc<Shard>,
    session: Rc<Session>,
    transport: Rc<Transport>,
}

impl Router {
    pub(crate) fn new(shard: Rc<Shard>, session: Session, transport: Rc<Transport>) -> Self {
        Self {
            shard,
            session: Rc::new(session),
            transport,
        }
    }
}

impl Service for Router {
    type Request = Box<Incoming>;

    fn decode(&self, bytes: Bytes, charge: Charge) -> Result<Decoded<Box<Incoming>>, Ending> {
        if self.session.login.expects_bare_message() {
            return Ok(self.bare_message(bytes, charge));
        }
        let frame_bytes = bytes.len();
        let RequestFrame {
            header,
            client_id,
            body,
        } = RequestFrame::decode(bytes)?;
        self.session.login.admit(header.api)?;
        let body = Request::decode(&header, body)?;
        let context = RequestContext {
            header,
            client_id: self.session.client_id(client_id.as_deref()),
            session: Rc::clone(&self.session),
            frame_bytes,
            admission: RefCell::new(Admission::new(charge)),
        };
        let begins = Api::of(header.api).begins;
        Ok(Decoded {
            overlaps: begins == Begins::Overlapping,
            parks: begins == Begins::AloneAndParks,
            request: Box::new(Incoming {
                context,
                body,
                producing: None,
            }),
        })
    }

    async fn begin(&self, request: Box<Incoming>, mut stages: Stages) -> Begun {
        stages.api = Some(request.context.header.api);
        match &request.body {
            Request::Produce(_) => match handlers::produce::begin(&self.shard, request, stages) {
                Either::Left(begun) => begun,
                Either::Right(beginning) => beginning.await,
            },
            // Boxed, so that a connection's own future stays small.
            _ => Begun::Ready(Box::new(Box::pin(self.answer(request, stages)).await)),
        }
    }
}

impl Router {
    /// A message of a login that came without a request around it: as if it had one.
    fn bare_message(&self, message: Bytes, charge: Charge) -> Decoded<Box<Incoming>> {
        let context = RequestContext {
            header: sasl_authenticate::BARE,
            client_id: None,
            session: Rc::clone(&self.session),
            frame_bytes: message.len(),
            admission: RefCell::new(Admission::new(charge)),
        };
        let body = SaslAuthenticateRequest::default().with_auth_bytes(message);
        Decoded {
            overlaps: false,
            parks: false,
            request: Box::new(Incoming {
                context,
                body: Request::SaslAuthenticate(body),
                producing: None,
            }),
        }
    }

    async fn answer(&self, request: Box<Incoming>, mut stages: Stages) -> Reply {
        let Incoming { context, body, .. } = *request;
        let header = context.header;
        let lags = || self.transport.lags();
        let (encoded, held) = match body {
            Request::UnsupportedApiVersions => (handlers::api_versions::unsupported(&header), None),
            Request::SaslHandshake(_) | Request::SaslAuthenticate(_) => {
                return handlers::sasl_authenticate::login(&self.shard, &context, body, stages)
                    .await;
            }
            Request::Fetch(body) => {
                handlers::fetch::handle(&self.shard, &context, body, &lags, &mut stages).await
            }
            body => {
                let large = &self.shard.large_replies;
                large.turn(&self.shard, &context, &body, lags()).await;
                let mut response = dispatch(&self.shard, &context, body).await;
                stages.stamp_done();
                match context.hold_up(&self.shard, None) {
                    0 => {}
                    wait_ms => response.throttle(wait_ms),
                }
                large.turn_when_there(&context, lags()).await;
                let encoded = encode(&header, response);
                let bytes = encoded.as_ref().map_or(0, |encoded| encoded.total_bytes);
                (encoded, large.charge(bytes, lags()).await)
            }
        };
        let mut reply = context.reply(encoded, held, stages);
        if Api::of(header.api).begins != Begins::AloneAndParks {
            reply.whose = Whose::of(&context, &stages, String::new);
        }
        reply
    }
}

/// Encodes an answer; `None` for one that its version cannot carry, which is a mistake of ours and
/// ends the connection.
pub(crate) fn encode(header: &RequestHeader, response: Response) -> Option<Encoded> {
    encoded(header, encode_response(header, response))
}

/// As [`encode`], of an answer that a handler has written.
pub(crate) fn encoded(
    header: &RequestHeader,
    answer: Result<Encoded, WireError>,
) -> Option<Encoded> {
    answer
        .inspect_err(|error| tracing::error!(?header, "an answer could not be encoded: {error}"))
        .ok()
}
