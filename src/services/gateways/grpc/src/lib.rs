//! The gRPC gateway: [`tailwater_feed::api`] in the form of `proto/tailwater/v1/tailwater.proto`.
//!
//! `http2` is the transport, `connection` authenticates each call, `framing` reads and writes its
//! messages within the caller's memory, and `produce`, `consume`, `topics`, `health` and
//! `reflection` implement the methods.
//!
//! ```
//! use tailwater_service_host::Service;
//!
//! assert_eq!(tailwater_grpc::GrpcService.name(), "grpc");
//! ```

mod connection;
mod consume;
mod framing;
mod gateway;
mod health;
mod http2;
mod input_gate;
mod keys;
mod messages;
mod produce;
mod reflection;
mod status;
mod topics;

use std::io;
use std::sync::Arc;

use axum::Router;
use axum::routing::get;
use tailwater_service::{ServerOptions, ServiceContext};
use tailwater_service_host::{BoxFuture, RunContext, Service, UrlSchemes};
use tailwater_settings::Key;

#[doc(hidden)]
pub use crate::framing::fuzz;
use crate::gateway::Gateway;

const PROTO_PATH: &str = "/tailwater.proto";
const OPTIONS: ServerOptions = ServerOptions {
    connections_max: 4096,
    connections_per_address_max: 1024,
    body_bytes_max: 0,
    public_paths: &[PROTO_PATH],
};

/// The service `grpc`.
#[derive(Debug)]
pub struct GrpcService;

impl Service for GrpcService {
    fn name(&self) -> &'static str {
        "grpc"
    }

    fn keys(&self) -> &'static [Key] {
        keys::KEYS
    }

    fn gateway_scheme(&self) -> Option<UrlSchemes> {
        Some(UrlSchemes::HTTP)
    }

    fn run(&self, context: RunContext) -> BoxFuture<io::Result<()>> {
        Box::pin(serve(context))
    }
}

async fn serve(mut run: RunContext) -> io::Result<()> {
    if let Some(tls) = &mut run.service.tls {
        // Prefer HTTP/1.1. gRPC clients offer only h2, and clients that offer both, such as curl
        // and Prometheus, want `/ready` or `/metrics`.
        Arc::make_mut(tls).alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    }

    let context = ServiceContext::new("grpc", run.service, run.listener.local_addr()?)?;
    let gateway = Arc::new(Gateway::new(Arc::clone(&context)));

    let streams = Arc::clone(&gateway.streams);
    let shutdown = async move {
        run.shutdown.await;
        streams.stop();
    };

    let router = Router::new().route(PROTO_PATH, get(reflection::PROTO));
    let handler = move |socket| connection::serve(Arc::clone(&gateway), socket);
    context
        .serve_protocol(run.listener, router, OPTIONS, handler, shutdown)
        .await;
    Ok(())
}
