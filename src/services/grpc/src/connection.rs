//! One HTTP/2 connection: its limits, and the authentication and routing of its calls.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tailwater_service::{
    Caller, ConnectedClient, ConnectionAuth, ConnectionPermit, MemoryReservation, Socket,
    header_text, is_memory_short, limit_key, lock,
};
use tonic::{Code, Status};

use crate::framing::{MessageReader, respond, unary};
use crate::gateway::{Gateway, Method};
use crate::input_gate::{InputGate, WaitingCall};
use crate::status::{reserve, to_status, too_many};
use crate::{consume, health, produce, reflection, topics};

/// Clients queue further calls.
const STREAMS_MAX: u32 = 1024;
/// The streams that a client may reset before they are accepted, or make the server reset (CVE-2023-44487 and
/// CVE-2025-8671). The next one closes the connection.
const RESETS_MAX: usize = STREAMS_MAX as usize;
/// The unread bytes of a call, and of a connection.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;
/// The unsent bytes at which a call produces no more messages.
const SEND_BUFFER_BYTES: usize = 32 << 10;
/// Enough for the largest bearer token.
const METADATA_BYTES_MAX: u32 = 24 << 10;
const PING_INTERVAL: Duration = Duration::from_secs(60);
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
    });
    let gate = Arc::new(InputGate::default());
    let (stream, calls) = (Arc::clone(&gate).wrap(socket.stream), Arc::clone(&gate));
    let service = service_fn(move |request: Request<Incoming>| {
        Arc::clone(&connection)
            .handle(request.map(Body::new), calls.add_call())
            .map(Ok::<_, Infallible>)
            .boxed()
    });
    let mut served = Box::pin(
        http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_MAX)
            .max_pending_accept_reset_streams(RESETS_MAX)
            .max_local_error_reset_streams(RESETS_MAX)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .max_header_list_size(METADATA_BYTES_MAX)
            .keep_alive_interval(PING_INTERVAL)
            .auto_date_header(false)
            .serve_connection(TokioIo::new(stream), service),
    );
    let until_shutdown = async {
        tokio::select! {
            ended = &mut served => ended,
            () = gateway.streams.stopped() => {
                served.as_mut().graceful_shutdown();
                served.await
            }
        }
    };
    let ended = tokio::select! {
        ended = until_shutdown => ended,
        never = gate.run() => match never {},
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "gRPC connection failed");
    }
}

struct Connection {
    gateway: Arc<Gateway>,
    address: IpAddr,
    permit: ConnectionPermit,
    auth: ConnectionAuth,
    /// The number of [`Call`]s. Without any, the connection can be evicted.
    calls: Mutex<usize>,
    /// The user of the latest call, and its entry in the list of clients.
    client: Mutex<Option<(String, Arc<ConnectedClient>)>>,
}

impl Connection {
    async fn handle(self: Arc<Self>, request: Request, waiting: WaitingCall) -> Response {
        let content_type = header_text(request.headers(), header::CONTENT_TYPE);
        if request.method() != "POST"
            || !matches!(content_type, "application/grpc" | "application/grpc+proto")
        {
            let message = "HTTP/2 serves only POST with application/grpc; use HTTP/1.1 for /ready and /metrics\n";
            return (StatusCode::UNSUPPORTED_MEDIA_TYPE, message).into_response();
        }
        let (gateway, method) = (
            Arc::clone(&self.gateway),
            Method::from_path(request.uri().path()),
        );
        let count = move |headers: &HeaderMap| {
            if let Some(code) = headers.get("grpc-status") {
                gateway.count_call(method, Code::from_bytes(code.as_bytes()));
            }
        };
        let mut response = Box::pin(self.admit(method, request, waiting))
            .await
            .unwrap_or_else(Status::into_http);
        let encodings = header::HeaderValue::from_static("identity,gzip");
        response
            .headers_mut()
            .insert("grpc-accept-encoding", encodings);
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

    async fn admit(
        self: Arc<Self>,
        method: Method,
        mut request: Request,
        waiting: WaitingCall,
    ) -> Result<Response, Status> {
        let (gateway, context) = (&self.gateway, &self.gateway.context);
        let address = context
            .trusted_proxies()
            .client_of_request(request.headers_mut(), self.address);
        let permit = gateway
            .unauthenticated_calls
            .try_acquire(limit_key(address));
        let permit = permit.filter(|it| it.units_of_key() == 1 || !is_memory_short());
        let permit = permit.ok_or_else(|| too_many("unauthenticated calls"))?;
        if let Method::Check | Method::Watch = method {
            drop(waiting);
            return match method {
                Method::Check => health::check(gateway, request).await,
                _ => health::watch(Arc::clone(gateway), address, request).await,
            };
        }
        let caller = context.authenticate_headers(request.headers(), address, &self.auth);
        let caller = Box::pin(caller).await.map_err(to_status)?;
        let call = Arc::new(self.start_call(method, caller, request.headers())?);
        drop((permit, waiting));
        let response = Box::pin(route(&call, method, request)).await?;
        Ok(response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _until_the_body_ends = &call;
                frame
            }))
        }))
    }

    fn start_call(
        self: &Arc<Self>,
        method: Method,
        caller: Caller,
        headers: &HeaderMap,
    ) -> Result<Call, Status> {
        // These stop reading while their client does not read.
        let unread_bytes = match method {
            Method::ProduceStream | Method::Reflection => STREAM_WINDOW_BYTES as usize,
            _ => 0,
        };
        let principal = caller.principal();
        let memory = reserve(&principal, CALL_BYTES + unread_bytes)?;
        let mut calls = lock(&self.calls);
        if *calls == 0 {
            self.permit.assign(&caller).map_err(to_status)?;
            self.permit.set_busy(true);
        }
        *calls += 1;
        Ok(Call {
            client: self.client_of(&caller, headers),
            caller,
            principal,
            connection: Arc::clone(self),
            _memory: memory,
        })
    }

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

async fn route(call: &Arc<Call>, method: Method, request: Request) -> Result<Response, Status> {
    let (caller, principal) = (&call.caller, &call.principal);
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
            self.connection.permit.set_busy(false);
        }
    }
}
