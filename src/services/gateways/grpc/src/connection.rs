//! One HTTP/2 connection of the gRPC gateway: its limits, and the authentication and routing of its
//! calls.
//!
//! A call passes through [`Connection::handle`], which checks that it is gRPC and counts its
//! status, [`Connection::admit`], which authenticates it and applies the limits, and [`route`],
//! which runs its method. Every call has its own credentials, so a proxy can put several clients on
//! one connection. Such a connection is called *shared*, and has stricter limits.
//!
//! The *input gate* limits how much of the socket is read while calls wait for authentication. On a
//! shared connection, the gate fails those calls instead of pausing everyone's input.

use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use tailwater_service::{
    Caller, ConnectedClient, ConnectionAuth, ConnectionPermit, MemoryReservation, Quota,
    QuotaPermit, Socket, header_text, is_memory_short, limit_key, lock,
};
use tonic::{Code, Status};

use crate::framing::{MessageReader, respond, unary};
use crate::gateway::{Gateway, Method};
use crate::http2::{self, STREAM_WINDOW_BYTES, STREAMS_MAX};
use crate::input_gate::{InputGate, WaitingCall};
use crate::status::{reserve, to_status, too_many};
use crate::{consume, health, produce, reflection, topics};

/// The limit on one user's calls on a connection. Beyond it, streaming calls fail, and on a shared
/// connection all calls fail.
const USER_CALLS_MAX: usize = STREAMS_MAX / 2;
/// The approximate memory of a call without its messages.
const CALL_BYTES: usize = 16 << 10;

/// Serves a connection until it ends. At shutdown it sends GOAWAY.
pub(crate) async fn serve(gateway: Arc<Gateway>, socket: Socket) {
    let connection = Arc::new(Connection {
        gateway: Arc::clone(&gateway),
        address: socket.address,
        permit: socket.permit,
        auth: ConnectionAuth::default(),
        calls: Mutex::default(),
        client: Mutex::default(),
        user_calls: Quota::unlimited().with_owner_max(USER_CALLS_MAX),
        first_sender: OnceLock::new(),
        hasher: RandomState::new(),
        gate: Arc::default(),
    });

    let gate = &connection.gate;
    let stream = Arc::clone(gate).wrap(socket.stream);
    let handle = |request| {
        Arc::clone(&connection)
            .handle(request, gate.add_call())
            .boxed()
    };
    let ended = tokio::select! {
        biased;
        ended = Box::pin(http2::serve(stream, handle, gateway.streams.stopped())) => ended,
        never = gate.run() => match never {},
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "gRPC connection failed");
    }
}

struct Connection {
    gateway: Arc<Gateway>,
    address: IpAddr,
    /// The connection's place in the server's connection limit. Unless it is assigned to a user,
    /// the server may evict the connection for any new one.
    permit: ConnectionPermit,
    auth: ConnectionAuth,
    /// The number of [`Call`]s in progress. A connection without calls can be evicted.
    calls: Mutex<usize>,
    /// The user of the latest call, and its entry in the list of clients.
    client: Mutex<Option<(String, Arc<ConnectedClient>)>>,
    user_calls: Quota,
    /// A hash of the first call's credentials and client address. A call with a different hash
    /// makes the connection shared.
    first_sender: OnceLock<u64>,
    hasher: RandomState,
    gate: Arc<InputGate>,
}

impl Connection {
    /// Responds to one HTTP/2 request.
    async fn handle(self: Arc<Self>, request: Request, waiting: WaitingCall) -> Response {
        let content_type = header_text(request.headers(), header::CONTENT_TYPE);
        if request.method() != "POST"
            || !matches!(content_type, "application/grpc" | "application/grpc+proto")
        {
            let message = "HTTP/2 serves only POST with application/grpc; use HTTP/1.1 for /ready \
                           and /metrics\n";
            return (StatusCode::UNSUPPORTED_MEDIA_TYPE, message).into_response();
        }

        let gateway = Arc::clone(&self.gateway);
        let method = Method::from_path(request.uri().path());
        let admitted = Box::pin(self.admit(method, request, waiting)).await;
        let mut response = admitted.unwrap_or_else(Status::into_http);
        let encodings = header::HeaderValue::from_static("identity,gzip");
        response
            .headers_mut()
            .insert("grpc-accept-encoding", encodings);

        // Count the call's status. It is in the headers if the call has failed before its response
        // began, and otherwise in the trailers.
        let count = move |headers: &HeaderMap| {
            if let Some(code) = headers.get("grpc-status") {
                gateway.count_call(method, Code::from_bytes(code.as_bytes()));
            }
        };
        count(response.headers());
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                if let Some(trailers) = frame.trailers_ref() {
                    count(trailers);
                }
                frame
            }))
        })
    }

    /// Authenticates a call, checks its limits and runs it. `waiting` counts the call in the input
    /// gate until it is authenticated.
    async fn admit(
        self: Arc<Self>,
        method: Method,
        mut request: Request,
        mut waiting: WaitingCall,
    ) -> Result<Response, Status> {
        let gateway = &self.gateway;
        let context = &self.gateway.context;
        let address = context
            .trusted_proxies()
            .client_of_request(request.headers_mut(), self.address);

        // Limit the unauthenticated calls of each address, to a single one while memory is short.
        let permit = gateway
            .unauthenticated_calls
            .try_acquire(limit_key(address).to_string());
        let permit = permit.filter(|permit| permit.units_of_owner() == 1 || !is_memory_short());
        let permit = permit.ok_or_else(|| too_many("unauthenticated calls"))?;

        // Health checks need no credentials.
        if let Method::Check | Method::Watch = method {
            drop(waiting);
            return match method {
                Method::Check => health::check(gateway, request).await,
                _ => health::watch(Arc::clone(gateway), address, request).await,
            };
        }

        // Notice when the connection carries the calls of more than one client.
        let sender = self
            .hasher
            .hash_one((request.headers().get(header::AUTHORIZATION), address));
        if *self.first_sender.get_or_init(|| sender) != sender {
            self.gate.set_shared();
        }

        // Authenticate, unless the input gate fails the call first.
        let caller = context.authenticate_headers(request.headers(), address, &self.auth);
        let caller = tokio::select! {
            biased;
            caller = Box::pin(caller) => caller.map_err(to_status)?,
            _ = waiting.wait_for(|must_fail| *must_fail) => {
                return Err(Status::unavailable("too much input is waiting for authentication; retry"));
            }
        };
        let call = Arc::new(self.start_call(method, caller, request.headers())?);
        drop(permit);
        drop(waiting);

        // A streaming response outlives this function, so its body keeps the call alive.
        let response = Box::pin(route(&call, method, request)).await?;
        Ok(response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _until_the_body_ends = &call;
                frame
            }))
        }))
    }

    /// Checks the limits for an authenticated call, and reserves its memory.
    fn start_call(
        self: &Arc<Self>,
        method: Method,
        caller: Caller,
        headers: &HeaderMap,
    ) -> Result<Call, Status> {
        // These methods stop reading while their client does not read, so a whole stream window of
        // input can pile up.
        let unread_bytes = match method {
            Method::ProduceStream | Method::Reflection => STREAM_WINDOW_BYTES,
            _ => 0,
        };

        let principal = caller.principal();
        let is_streaming = matches!(
            method,
            Method::ProduceStream | Method::Reflection | Method::Subscribe
        );
        let permit = self.user_calls.try_acquire(principal.clone());
        if permit.is_none() && (is_streaming || self.gate.is_shared()) {
            return Err(too_many("calls of one user on a connection"));
        }
        let memory = reserve(&principal, CALL_BYTES + unread_bytes)?;

        // The first call in progress assigns the connection to its user.
        let mut calls = lock(&self.calls);
        if *calls == 0 {
            self.permit.assign(&caller).map_err(to_status)?;
        }
        *calls += 1;

        Ok(Call {
            client: self.client_of(&caller, headers),
            caller,
            principal,
            connection: Arc::clone(self),
            _memory: memory,
            _permit: permit,
        })
    }

    /// Returns the connection's entry in the list of clients. A call of another user replaces the
    /// entry.
    fn client_of(&self, caller: &Caller, headers: &HeaderMap) -> Arc<ConnectedClient> {
        let mut latest = lock(&self.client);
        latest.take_if(|(user, _)| user != caller.name());
        let (_, client) = latest.get_or_insert_with(|| {
            let id = header_text(headers, header::USER_AGENT);
            let client = self
                .gateway
                .context
                .register_client(caller.name(), caller.address(), id);
            (caller.name().to_owned(), Arc::new(client))
        });
        Arc::clone(client)
    }
}

/// Runs the method of an authenticated call.
async fn route(call: &Arc<Call>, method: Method, request: Request) -> Result<Response, Status> {
    let caller = &call.caller;
    let principal = &call.principal;
    let reader = match method {
        Method::Reflection => return Ok(reflection::serve(request).await),
        _ => MessageReader::new(request, Some(principal.clone()))?,
    };

    match method {
        Method::Produce => unary(principal, produce::once(call, reader).await?),
        Method::ProduceStream => Ok(respond(produce::stream(Arc::clone(call), reader))),
        Method::Read => unary(
            principal,
            consume::read(call, reader.decode().await?).await?,
        ),
        Method::Subscribe => consume::subscribe(Arc::clone(call), reader.decode().await?).await,
        Method::ListTopics => unary(principal, topics::list(caller, reader).await?),
        Method::DescribeTopic => unary(principal, topics::describe(caller, reader).await?),
        Method::CreateTopic => topics::create(caller, reader).await,
        Method::AlterTopic => topics::alter(caller, reader).await,
        Method::DeleteTopic => topics::delete(caller, reader).await,
        _ => Err(Status::unimplemented(
            "no such method; see GET /tailwater.proto",
        )),
    }
}

/// An authenticated call in progress.
pub(crate) struct Call {
    pub(crate) caller: Caller,
    pub(crate) principal: String,
    pub(crate) client: Arc<ConnectedClient>,
    connection: Arc<Connection>,
    _memory: MemoryReservation,
    _permit: Option<QuotaPermit>,
}

impl Call {
    pub(crate) fn gateway(&self) -> &Gateway {
        &self.connection.gateway
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut calls = lock(&self.connection.calls);
        *calls -= 1;
        if *calls == 0 {
            self.connection.permit.set_idle();
        }
    }
}
