//! Decodes frames, dispatches requests to handlers and encodes their responses, according to the
//! table in [`api_table`](crate::request::api_table).
//!
//! Each connection has a [`Router`], which it calls as its [`Service`]. A request takes one of
//! three paths:
//!
//! - **Produce** starts in `begin`, usually without a future, and gets its response in
//!   `poll_reply`.
//! - **Fetch, ShareFetch, SASL and ClusterRpc** run in `finish_ordering`, with handlers that build
//!   the [`Reply`] themselves.
//! - **All other APIs** run there too, through `Router::handle`, which adds auditing, quotas and
//!   the memory limits for responses.
//!
//! A *frame* is the length-prefixed bytes of one request. The *ordered stage* is the part of a
//! request that must run in request order: handing over the batches of a produce, or the whole
//! handler of any other API. A client *lags* if it is slow to read its responses.
//!
//! A request is *large* if its decoded form needs much memory. It first waits for a reservation of
//! that *working memory*, and is decoded only then (`finish_large`).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use tailwater_broker::produce::Produce;
use tailwater_metadata::error_code::UNSUPPORTED_VERSION;
use tailwater_shards::{Counter, count, spawn_blocking};
use tailwater_wire::messages::SaslAuthenticateRequest;
use tailwater_wire::{
    ApiKey, Encoded, Request, RequestFrame, RequestHeader, Response, WireError, encode_response,
    prevalidate,
};

use super::{RequestContext, Session};
use crate::constants::{INLINE_DECODE_BYTES_MAX, UNAUTHENTICATED_WORKING_FACTOR};
use crate::handlers::{self, list_transactions, metadata, sasl_authenticate};
use crate::memory::admission::Admission;
use crate::net::connection::{
    CloseReason, ConnectionControl, Frame, InFlightRequest, OrderedStage, Reply, RequestOrdering,
    Service, Transport,
};
use crate::observability::request_stages::Stages;
use crate::request::api_table::{Api, PEER_APIS, ResponseClass, dispatch};
use crate::security::Recorder;
use crate::shard::Shard;

/// The router's state for one request.
pub(crate) struct Incoming {
    pub(crate) context: RequestContext,
    /// The decoded body, until its handler takes it. A produce keeps it until the response is
    /// written.
    pub(crate) body: Option<Request>,
    /// The state of a produce that has started.
    pub(crate) produce: Option<Produce>,
    /// The `throttle_time_ms` of a produce's response.
    pub(crate) throttle_ms: i32,
    /// The body of a large request, until there is working memory to decode it.
    undecoded: Option<Box<UndecodedBody>>,
}

/// The encoded body of a large request.
struct UndecodedBody {
    bytes: Bytes,
    /// The estimate of [`prevalidate::working_bytes`].
    working_bytes: usize,
}

/// Routes one connection's requests to their handlers.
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

    pub(crate) fn control(&self) -> Rc<ConnectionControl> {
        Rc::clone(&self.session.control)
    }

    pub(crate) fn transport(&self) -> Rc<Transport> {
        Rc::clone(&self.transport)
    }

    /// Returns the session of a connection whose requests have all been dropped.
    pub(crate) fn into_session(self) -> Session {
        Rc::into_inner(self.session).expect("only requests share the session")
    }
}

impl Service for Router {
    type Request = Incoming;

    fn decode(&self, frame: Frame) -> Result<Box<InFlightRequest<Incoming>>, CloseReason> {
        let session = &self.session;
        let mut bytes = frame.bytes;
        let frame_bytes = bytes.len();

        // Decode the header, and check that the listener and the authentication state allow the
        // API. After SaslHandshake v0, SASL messages have no header, and are treated as
        // SaslAuthenticate requests.
        let is_bare = session.sasl.expects_bare_message();
        let (header, client_id) = if is_bare {
            (sasl_authenticate::BARE, None)
        } else {
            let decoded = RequestFrame::decode(&bytes)?;
            self.check_served(decoded.header.api)?;
            session.sasl.admit(decoded.header.api)?;
            let header = decoded.header;
            let client_id = session.client_id(decoded.client_id);
            // Skip the header, leaving the body.
            bytes.advance(decoded.body_offset);
            (header, client_id)
        };

        // Allocate first and decode the body last, so that the fields are written in place.
        let slot = Box::new_uninit();
        let context = RequestContext {
            header,
            client_id,
            session: Rc::clone(session),
            frame_bytes,
            admission: RefCell::new(Admission::new(frame.charge)),
            lags: Cell::new(false),
            closes_connection: Cell::new(false),
        };
        let request = Incoming {
            context,
            body: None,
            produce: None,
            throttle_ms: 0,
            undecoded: None,
        };

        let stages = Stages::new(header.api, frame.began, frame.read);
        let in_flight =
            InFlightRequest::new(request, Api::of(header.api).ordering, frame_bytes, stages);
        let mut in_flight = Box::write(slot, in_flight);

        // Decode the body. The body of a large request stays encoded until it has its working
        // memory.
        let request = &mut in_flight.request;
        if is_bare {
            let message = SaslAuthenticateRequest::default().with_auth_bytes(bytes);
            request.body = Some(Request::SaslAuthenticate(message));
            return Ok(in_flight);
        }
        request.body = Request::decode_if_small(&header, &bytes)?;
        if request.body.is_none() {
            request.undecoded = Some(self.check_large(&request.context, bytes)?);
        }
        Ok(in_flight)
    }

    fn begin(&self, in_flight: &mut InFlightRequest<Incoming>) -> bool {
        handlers::produce::begin(&self.shard, &mut in_flight.request)
    }

    /// Boxes each kind of request's future separately, to keep the future small: a fetch holds its
    /// future for as long as it waits.
    fn finish_ordering(
        &self,
        mut in_flight: Box<InFlightRequest<Incoming>>,
    ) -> OrderedStage<'_, Incoming> {
        match in_flight.request.body {
            // A large request has no body yet.
            None if in_flight.request.undecoded.is_some() => Box::pin(self.finish_large(in_flight)),
            // A follower's streaming fetch has none left when it runs again.
            None => Box::pin(async move {
                let context = &in_flight.request.context;
                let stages = &mut in_flight.stages;
                in_flight.reply =
                    handlers::fetch::continue_stream(&self.shard, context, stages).await;
                in_flight
            }),
            // `begin` could not submit the batches without waiting.
            Some(Request::Produce(_)) => Box::pin(async move {
                let produce = in_flight.request.produce.as_mut();
                produce.expect("`begin` has seen a Produce").submit().await;
                in_flight
            }),
            Some(Request::Fetch(_)) => {
                stage_of_handler(in_flight, async |context, body, stages| {
                    let Request::Fetch(body) = body else {
                        unreachable!("the outer match saw a Fetch");
                    };
                    let lags = || self.transport.lags();
                    handlers::fetch::handle(&self.shard, context, body, &lags, stages).await
                })
            }
            Some(Request::ShareFetch(_)) => {
                stage_of_handler(in_flight, async |context, body, stages| {
                    let Request::ShareFetch(body) = body else {
                        unreachable!("the outer match saw a ShareFetch");
                    };
                    let lags = || self.transport.lags();
                    handlers::share_fetch::fetch(&self.shard, context, body.0, &lags, stages).await
                })
            }
            Some(Request::SaslHandshake(_) | Request::SaslAuthenticate(_)) => {
                stage_of_handler(in_flight, async |context, body, stages| {
                    sasl_authenticate::handle(&self.shard, context, body, stages).await
                })
            }
            Some(Request::ClusterRpc(_)) => {
                stage_of_handler(in_flight, async |context, body, stages| {
                    let Request::ClusterRpc(payload) = body else {
                        unreachable!("the outer match saw a ClusterRpc");
                    };
                    handlers::cluster_rpc::handle(&self.shard, context, payload, stages).await
                })
            }
            _ => stage_of_handler(in_flight, async |context, body, stages| {
                self.handle(context, body, stages).await
            }),
        }
    }

    fn poll_reply(
        &self,
        in_flight: &mut InFlightRequest<Incoming>,
        cx: &mut Context<'_>,
        pipelined_responses: &mut BytesMut,
    ) -> Poll<()> {
        handlers::produce::poll_reply(&self.shard, in_flight, cx, pipelined_responses)
    }
}

/// Runs `handler` on the request and stores its reply.
fn stage_of_handler<'a>(
    mut in_flight: Box<InFlightRequest<Incoming>>,
    handler: impl AsyncFnOnce(&RequestContext, Request, &mut Stages) -> Reply + 'a,
) -> OrderedStage<'a, Incoming> {
    Box::pin(async move {
        let request = &mut in_flight.request;
        let stages = &mut in_flight.stages;
        let body = request.body.take().expect("a request begins once");
        in_flight.reply = handler(&request.context, body, stages).await;
        // Drop the client ID, because no memory reservation covers it any more.
        request.context.client_id = None;
        in_flight
    })
}

impl Router {
    /// Rejects an API that this listener does not serve, with the same error as for an unknown API.
    fn check_served(&self, api: ApiKey) -> Result<(), WireError> {
        let is_served = if self.shard.serves_peers {
            PEER_APIS.contains(&api)
        } else {
            api != ApiKey::ClusterRpc
        };
        if is_served {
            Ok(())
        } else {
            Err(WireError::UnknownApi { api_key: api.key() })
        }
    }

    /// Estimates the working memory of a large request, and rejects the request if that exceeds the
    /// limit.
    #[cold]
    fn check_large(
        &self,
        context: &RequestContext,
        bytes: Bytes,
    ) -> Result<Box<UndecodedBody>, WireError> {
        let shard = &self.shard;
        let header = &context.header;
        let limit = if self.session.control.usage.is_unauthenticated() {
            bytes.len() * UNAUTHENTICATED_WORKING_FACTOR
        } else {
            let partitions = shard.broker.image().partition_count();
            shard.request_memory.working_bytes_max(partitions)
        };
        let estimate = prevalidate::working_bytes(header.api, header.version, &bytes, limit);
        if let Err(error @ WireError::RequestTooLarge { .. }) = &estimate {
            shard.large_responses.warn(context, error);
        }

        Ok(Box::new(UndecodedBody {
            bytes,
            working_bytes: estimate?,
        }))
    }

    /// Decodes a large request, then runs its ordered stage (the part that must run in request
    /// order) as for any other request.
    async fn finish_large(
        &self,
        mut in_flight: Box<InFlightRequest<Incoming>>,
    ) -> Box<InFlightRequest<Incoming>> {
        let request = &mut in_flight.request;
        let body = request.undecoded.take().expect("a request begins once");
        match self.decode_large(&request.context, *body).await {
            Ok(body) => request.body = Some(body),
            Err(error) => {
                count(Counter::ClosedBadRequest);
                tracing::debug!(%error, "closing connection: malformed request");

                // A reply without a response closes the connection.
                in_flight.reply = in_flight.request.context.reply(None, None);
                return in_flight;
            }
        }

        if self.begin(&mut in_flight) {
            return in_flight;
        }
        self.finish_ordering(in_flight).await
    }

    /// Waits for the request's working memory, then decodes the request. While waiting, the request
    /// holds no resource that a small request needs.
    async fn decode_large(
        &self,
        context: &RequestContext,
        body: UndecodedBody,
    ) -> Result<Request, WireError> {
        let shard = &self.shard;
        let header = context.header;

        // A client that has not authenticated must not take what users may wait for. `check_large`
        // has limited its request instead.
        let usage = &self.session.control.usage;
        if !usage.is_unauthenticated() {
            if self.transport.lags() {
                shard.large_responses.admit_lagging(context).await;
            }
            let working = shard
                .request_memory
                .charge_working(body.working_bytes, usage)
                .await;
            context.admission.borrow_mut().take_working(working);
        }

        if body.working_bytes > INLINE_DECODE_BYTES_MAX {
            spawn_blocking(move || Request::decode(&header, body.bytes)).await
        } else {
            Request::decode(&header, body.bytes)
        }
    }

    /// Returns the response class, which selects the permit that `request` needs before its handler
    /// runs.
    fn response_class(&self, context: &RequestContext, request: &Request) -> ResponseClass {
        match request {
            Request::Metadata(request) if metadata::may_create_topics(&self.shard, request) => {
                ResponseClass::FromOthers
            }
            // Regex matching may take seconds, so the handler acquires the large-response permit
            // itself, after matching.
            Request::ListTransactions(request) if list_transactions::pattern(request).is_some() => {
                ResponseClass::Small
            }
            _ => Api::of(context.header.api).response_class,
        }
    }

    /// Handles a request whose handler is in the API table.
    async fn handle(&self, context: &RequestContext, body: Request, stages: &mut Stages) -> Reply {
        let header = &context.header;
        let large_responses = &self.shard.large_responses;
        if matches!(body, Request::UnsupportedApiVersions) {
            self.shard.errors.count(header.api, UNSUPPORTED_VERSION);
            return context.reply(handlers::api_versions::unsupported(header), None);
        }

        if self.shard.serves_peers {
            // The request came from another node. Move its memory reservation to the pool for
            // waiting requests. A transaction request waits for followers, and their fetches may
            // need the memory that the request holds now.
            context
                .admission
                .borrow_mut()
                .try_park(&self.shard.request_memory);
        }

        // If a broker has just disconnected but is still active in the metadata, hold back the
        // requests that look for a leader or coordinator, for at most a second. Their responses can
        // then name the new leaders.
        if matches!(body, Request::Metadata(_) | Request::FindCoordinator(_)) {
            self.shard.broker.wait_for_failover().await;
        }

        // Run the handler. An administrative request is audited, and a potentially large response
        // needs a permit.
        let lags = || self.transport.lags();
        let recorder = Recorder::begin(&self.shard, context, &body).await;
        large_responses
            .acquire_permit(context, self.response_class(context, &body), lags())
            .await;
        let mut response = dispatch(&self.shard, context, body).await;

        self.shard.errors.count_response(&response);
        if let Some(recorder) = recorder {
            recorder.finish(&response).await;
        }
        stages.stamp_done();

        // Charge the CPU time to the client's request quota, and encode the response.
        let throttle_ms = context.throttle(&self.shard, None);
        if throttle_ms != 0 {
            response.throttle(throttle_ms);
        }
        let mut reply = large_responses.encode(context, response, lags).await;

        // A long poll is slow by design, so it is never recorded as a slow request.
        if Api::of(header.api).ordering != RequestOrdering::ExclusiveLongPoll {
            reply.slow_request = context.slow_request(stages, String::new);
        }
        reply
    }
}

/// Encodes a response. Returns `None` if the request's version cannot represent it, which is a
/// broker bug and closes the connection.
pub(crate) fn encode(header: &RequestHeader, response: Response) -> Option<Encoded> {
    encoded(header, encode_response(header, response))
}

/// Logs and discards an encoding error, as [`encode`] does, for a response that the handler encoded
/// itself.
pub(crate) fn encoded<T>(header: &RequestHeader, result: Result<T, WireError>) -> Option<T> {
    result
        .inspect_err(|error| tracing::error!(?header, %error, "failed to encode response"))
        .ok()
}
