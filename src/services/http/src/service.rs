//! The HTTP API as a service of the `tailwater` binary.

use std::io;

use tailwater_service_host::{BoxFuture, RunContext, Service};
use tailwater_settings::Key;

use crate::keys::KEYS;
use crate::{HttpConfig, serve};

/// The service `http`.
#[derive(Debug)]
pub struct HttpService;

impl Service for HttpService {
    fn name(&self) -> &'static str {
        "http"
    }

    fn keys(&self) -> &'static [Key] {
        KEYS
    }

    fn run(&self, context: RunContext) -> BoxFuture<io::Result<()>> {
        let config = HttpConfig {
            service: context.service,
            registry: context.registry,
        };
        Box::pin(serve(config, context.listener, context.shutdown))
    }
}
