//! The Redis gateway: publish and subscribe, and streams, on Kafka topics. `docs/redis.md`
//! describes the mapping.
//!
//! `resp` turns a connection's bytes into arguments, `command` parses the arguments, and the
//! connection's `session` executes the commands in order, using `write`, `transaction`, `stream`,
//! `group` and `pubsub`. The gateway has no Kafka identity, so every request to a broker uses the
//! caller's credentials.
//!
//! ```
//! use tailwater_service_host::Service;
//!
//! assert_eq!(tailwater_redis::RedisService.name(), "redis");
//! ```

mod batch;
mod cache;
mod command;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod group;
mod keys;
mod memory;
mod pool;
mod pubsub;
mod reader;
mod resp;
mod session;
mod stream;
mod transaction;
mod write;

use std::io;
use std::sync::Arc;

use axum::Router;
use serde_json::Value;
use tailwater_feed::Routes;
use tailwater_service::{ServerOptions, ServiceContext};
use tailwater_service_host::{
    BoxFuture, RunContext, Service, UrlSchemes, ValidationContext, ValidationError,
};
use tailwater_settings::Key;

use crate::gateway::Gateway;

const SERVER_OPTIONS: ServerOptions = ServerOptions {
    connections_max: 10_000,
    connections_per_address_max: 5_000,
    body_bytes_max: 1 << 10,
    public_paths: &[],
};

/// The service `redis`.
#[derive(Debug)]
pub struct RedisService;

impl Service for RedisService {
    fn name(&self) -> &'static str {
        "redis"
    }

    fn keys(&self) -> &'static [Key] {
        keys::KEYS
    }

    fn gateway_scheme(&self) -> Option<UrlSchemes> {
        Some(UrlSchemes {
            plain: "redis",
            tls: "rediss",
        })
    }

    fn validate(&self, context: &ValidationContext<'_>) -> Result<Option<Value>, ValidationError> {
        // Check the routes, which map channel names to topics. Their text comes back to `run` as
        // `run.settings`.
        let routes = context.settings.parse("services-routes", |text| {
            Routes::parse(text).map(|_| Value::from(text))
        });
        Ok(routes?)
    }

    fn run(&self, run: RunContext) -> BoxFuture<io::Result<()>> {
        Box::pin(async move {
            let routes = Routes::parse(run.settings.as_str().unwrap_or_default())
                .map_err(io::Error::other)?;
            let context = ServiceContext::new("redis", run.service, run.listener.local_addr()?)?;
            let gateway = Arc::new(Gateway::new(Arc::clone(&context), routes));

            let served = Arc::clone(&gateway);
            let handler = move |socket| session::serve(Arc::clone(&served), socket);
            let server = context.serve_protocol(
                run.listener,
                Router::new(),
                SERVER_OPTIONS,
                handler,
                run.shutdown,
            );
            tokio::select! {
                () = server => {}
                () = gateway.expire_caches() => {}
            }
            Ok(())
        })
    }
}
