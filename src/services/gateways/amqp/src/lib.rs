//! The AMQP 1.0 gateway, which lets AMQP clients send to and receive from Kafka topics.
//! `docs/amqp.md` describes its behaviour.
//!
//! Each connection is a task in `server`. After the `handshake`, the task decodes frames with
//! `codec` and passes them to the state machines in `protocol`. Each *link*, AMQP's one-way route
//! for messages, has a `worker` task, which makes Kafka requests with the client's credentials.
//! `terminus` maps a link's source or target to a topic, and `message` converts between messages
//! and records. `temporary` has the queues that exist only while their creator is attached.

mod codec;
mod error;
mod fuzzing;
mod gateway;
mod handshake;
mod keys;
mod message;
mod protocol;
mod server;
mod temporary;
mod terminus;
mod worker;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tailwater_service::{ServerOptions, ServiceContext};
use tailwater_service_host::{
    BoxFuture, RunContext, Service, UrlSchemes, ValidationContext, ValidationError,
};
use tailwater_settings::{Key, duration};

#[doc(hidden)]
pub use crate::fuzzing::{FUZZ_SEEDS, check_decoders};
use crate::gateway::Gateway;

const OPTIONS: ServerOptions = ServerOptions {
    connections_max: 10_000,
    connections_per_address_max: 4096,
    body_bytes_max: 0,
    public_paths: &[],
};

/// The service `amqp`.
#[derive(Debug)]
pub struct AmqpService;

impl Service for AmqpService {
    fn name(&self) -> &'static str {
        "amqp"
    }

    fn keys(&self) -> &'static [Key] {
        keys::KEYS
    }

    fn gateway_scheme(&self) -> Option<UrlSchemes> {
        Some(UrlSchemes {
            plain: "amqp",
            tls: "amqps",
        })
    }

    /// Returns the idle timeout as JSON, which is all that `run` needs.
    fn validate(&self, context: &ValidationContext<'_>) -> Result<Option<Value>, ValidationError> {
        let parse = |text: &str| duration(text, Duration::from_secs(1), Duration::from_hours(24));
        let idle_timeout = context.settings.parse("amqp-idle-timeout", parse)?;
        Ok(Some(json!(idle_timeout)))
    }

    fn run(&self, run: RunContext) -> BoxFuture<io::Result<()>> {
        Box::pin(async move {
            let context = ServiceContext::new("amqp", run.service, run.listener.local_addr()?)?;
            let gateway = Arc::new(Gateway::new(
                Arc::clone(&context),
                serde_json::from_value(run.settings)?,
            ));

            // On shutdown, every connection sends its client a close frame.
            let is_stopping = gateway.is_stopping.clone();
            let shutdown = run.shutdown;
            let shutdown = async move {
                shutdown.await;
                is_stopping.send_replace(true);
            };

            let handler = move |socket| server::serve(Arc::clone(&gateway), socket);
            context
                .serve_protocol(run.listener, Default::default(), OPTIONS, handler, shutdown)
                .await;
            Ok(())
        })
    }
}
