//! Plugs the schema registry into the `tailwater` binary as the service `registry`.
//!
//! The service host calls `validate` to check the settings, and then `run` to serve. The registry
//! parses schemas in child processes of the same binary, which enter through `run_worker`.

use std::io;

use serde_json::Value;
use tailwater_service_host::{BoxFuture, RunContext, Service, ValidationContext, ValidationError};
use tailwater_settings::Key;

use crate::keys::KEYS;
use crate::{RegistryConfig, serve, worker};

/// The service `registry`.
#[derive(Debug)]
pub struct RegistryService;

/// The error for a Kafka listener with SASL, if the registry has no user.
#[derive(Debug, thiserror::Error)]
#[error(
    "the registry needs Kafka credentials of its own for the topic _schemas: name a client \
     properties file with --registry-client-config, or use --secure"
)]
struct NoCredentials;

impl Service for RegistryService {
    fn name(&self) -> &'static str {
        "registry"
    }

    fn keys(&self) -> &'static [Key] {
        KEYS
    }

    fn validate(&self, context: &ValidationContext<'_>) -> Result<Option<Value>, ValidationError> {
        let settings = context.settings;
        if !context.uses_sasl || settings.is_set("registry-client-config") {
            // Start the service. `Null` means that no further settings are passed to `run`, whereas
            // `None` would skip the service.
            return Ok(Some(Value::Null));
        }

        // Fail if the operator asked for the registry. If it is enabled only by default, skip it
        // with a warning.
        if settings.is_set("services") {
            return Err(NoCredentials.into());
        }
        settings.warn(
            self.name(),
            &format!("not started, because {NoCredentials}"),
        );
        Ok(None)
    }

    fn run(&self, context: RunContext) -> BoxFuture<io::Result<()>> {
        let config = RegistryConfig {
            service: context.service,
            storage: context.identity,
            topic: "_schemas".to_owned(),
        };
        Box::pin(serve(config, context.listener, context.shutdown))
    }

    fn run_worker(&self, _role: &str) -> io::Result<()> {
        worker::serve()
    }
}
