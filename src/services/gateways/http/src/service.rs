//! The HTTP API as a service of the `tailwater` binary.

use std::io;

use tailwater_apply_api::ApplyFile;
use tailwater_service_host::{BoxFuture, RunContext, Service};
use tailwater_settings::Key;

use crate::keys::KEYS;
use crate::{HttpConfig, apply, serve};

/// The service `http`, with the implementation of `apply`.
#[derive(Debug)]
pub struct HttpService(pub ApplyFile);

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
            peers: context.peers,
        };
        Box::pin(serve(config, context.listener, context.shutdown))
    }

    fn run_worker(&self, _role: &str) -> io::Result<()> {
        apply::run_worker(self.0)
    }
}
