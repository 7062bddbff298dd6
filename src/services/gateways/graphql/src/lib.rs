//! The GraphQL gateway: [`tailwater_feed::api`] as queries, mutations and subscriptions.
//!
//! `http` and `websocket` receive requests and hand them to `operation`. `operation` checks their
//! size with `analysis`, and runs the resolvers of `schema`, which spend the budget of their
//! `context`.
//!
//! ```
//! use tailwater_service_host::Service;
//!
//! assert_eq!(tailwater_graphql::GraphqlService.name(), "graphql");
//! ```

mod analysis;
mod context;
mod error;
mod gateway;
mod http;
mod keys;
mod operation;
mod schema;
mod websocket;

use std::io;
use std::sync::Arc;

use axum::Router;
use axum::routing::get;
use tailwater_service::{ServerOptions, ServiceContext};
use tailwater_service_host::{BoxFuture, RunContext, Service, UrlSchemes};
use tailwater_settings::Key;

use crate::gateway::Gateway;
#[doc(hidden)]
pub use crate::operation::fuzz;

const OPTIONS: ServerOptions = ServerOptions {
    connections_max: 10_000,
    connections_per_address_max: 5_000,
    body_bytes_max: 8 << 20,
    // The prefix `ws:` exempts only WebSocket upgrades from authentication. Their clients
    // authenticate with their first message.
    public_paths: &["ws:/graphql"],
};

/// The service `graphql`.
#[derive(Debug)]
pub struct GraphqlService;

impl Service for GraphqlService {
    fn name(&self) -> &'static str {
        "graphql"
    }

    fn keys(&self) -> &'static [Key] {
        keys::KEYS
    }

    fn gateway_scheme(&self) -> Option<UrlSchemes> {
        Some(UrlSchemes::HTTP)
    }

    fn url_path(&self) -> &'static str {
        "/graphql"
    }

    fn run(&self, context: RunContext) -> BoxFuture<io::Result<()>> {
        Box::pin(serve(context))
    }
}

async fn serve(run: RunContext) -> io::Result<()> {
    let service = ServiceContext::new("graphql", run.service, run.listener.local_addr()?)?;
    let gateway = Arc::new(Gateway::new(Arc::clone(&service), run.registry));
    let streams = Arc::clone(&gateway.streams);
    let shutdown = async move {
        run.shutdown.await;
        streams.stop();
    };

    let router = Router::new()
        .route("/graphql", get(http::get).post(http::post))
        .fallback(http::unknown_path)
        .with_state(gateway);
    service.serve(run.listener, router, OPTIONS, shutdown).await;
    Ok(())
}
