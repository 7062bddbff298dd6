//! The MQTT gateway as a *service*: an optional server that the `tailwater` binary runs beside the
//! broker.
//!
//! The host calls `validate` to check the settings, and then `run` with a bound listener. One port
//! serves MQTT over TCP, MQTT over WebSocket, and the HTTP endpoints for stored state.

use std::io;
use std::sync::Arc;

use axum::extract::{State, WebSocketUpgrade};
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use serde_json::Value;
use tailwater_service::{
    CertifiedName, ConnectionPermit, Peer, ServerOptions, ServiceContext, Socket,
};
use tailwater_service_host::{
    BoxFuture, RunContext, Service, UrlSchemes, ValidationContext, ValidationError,
};
use tailwater_settings::Key;

use crate::access::Origin;
use crate::admin::{delete_owner, delete_session, list_owners, list_sessions};
use crate::codec::PACKET_BYTES_MAX;
use crate::config::MqttConfig;
use crate::connection;
use crate::gateway::Gateway;
use crate::transport::Transport;

/// The limits of the listener. The public paths need no HTTP credentials, because a WebSocket
/// client authenticates in its CONNECT.
const OPTIONS: ServerOptions = ServerOptions {
    connections_max: 100_000,
    connections_per_address_max: 50_000,
    body_bytes_max: 0,
    public_paths: &["/", "/mqtt"],
};

/// The service `mqtt`.
#[derive(Debug)]
pub struct MqttService;

/// The reason why the gateway's settings do not suit the Kafka listener that it uses.
#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error(
        "--mqtt-client-ca needs users, and the services' listener does not use SASL: start with --secure"
    )]
    CertificatesWithoutSasl,
    #[error(
        "the MQTT gateway needs Kafka credentials of its own: name a client properties file with \
         --mqtt-client-config, or use --secure"
    )]
    NoCredentials,
}

impl Service for MqttService {
    fn name(&self) -> &'static str {
        "mqtt"
    }

    fn keys(&self) -> &'static [Key] {
        crate::keys::KEYS
    }

    fn gateway_scheme(&self) -> Option<UrlSchemes> {
        Some(UrlSchemes {
            plain: "mqtt",
            tls: "mqtts",
        })
    }

    /// Returns the settings for `run` as JSON, or `Ok(None)` if the gateway is not to be started.
    fn validate(&self, context: &ValidationContext<'_>) -> Result<Option<Value>, ValidationError> {
        let settings = context.settings;
        let config = MqttConfig::parse(settings)?;
        if !context.uses_sasl && settings.is_set("mqtt-client-ca") {
            return Err(SetupError::CertificatesWithoutSasl.into());
        }

        if !context.uses_sasl || settings.is_set("mqtt-client-config") {
            return Ok(Some(serde_json::to_value(config)?));
        }

        // The listener uses SASL, and the gateway has no credentials.
        let reason = SetupError::NoCredentials;
        if settings.is_set("services") {
            return Err(reason.into());
        }
        // The service is enabled only by default, so the broker can start without it.
        settings.warn(self.name(), &format!("not started, because {reason}"));
        Ok(None)
    }

    fn run(&self, run: RunContext) -> BoxFuture<io::Result<()>> {
        Box::pin(async move {
            let context = ServiceContext::new("mqtt", run.service, run.listener.local_addr()?)?;
            let config = serde_json::from_value(run.settings)?;
            let gateway =
                Gateway::new(&context, config, &run.identity).map_err(io::Error::other)?;
            crate::readiness::register(&gateway);

            let router = Router::new()
                .route("/", get(upgrade))
                .route("/mqtt", get(upgrade))
                .route("/sessions", get(list_sessions).delete(delete_session))
                .route("/owners", get(list_owners).delete(delete_owner));
            let router = router.with_state(Arc::clone(&gateway));

            // The same port serves MQTT over TCP, through `handler`, and HTTP, through `router`.
            let supervised = Box::pin(Arc::clone(&gateway).supervise(run.shutdown));
            let handler = move |socket: Socket| {
                let origin = Origin {
                    address: socket.address,
                    certified_name: socket.stream.certified_name.clone(),
                };
                let transport = Transport::stream(socket.stream);
                connection::serve(Arc::clone(&gateway), transport, origin, socket.permit)
            };
            context
                .serve_protocol(run.listener, router, OPTIONS, handler, supervised)
                .await;
            Ok(())
        })
    }
}

/// Serves MQTT over a WebSocket (MQTT 5, section 6).
async fn upgrade(
    State(gateway): State<Arc<Gateway>>,
    Extension(Peer(address)): Extension<Peer>,
    Extension(permit): Extension<ConnectionPermit>,
    certified_name: Option<Extension<CertifiedName>>,
    upgrade: WebSocketUpgrade,
) -> Response {
    let origin = Origin {
        address,
        certified_name: certified_name.map(|Extension(name)| name),
    };
    let upgrade = upgrade
        .protocols(["mqtt", "mqttv3.1"])
        .read_buffer_size(2 << 10)
        .write_buffer_size(0)
        .max_write_buffer_size(64 << 10)
        .max_frame_size(2 * PACKET_BYTES_MAX)
        .max_message_size(2 * PACKET_BYTES_MAX);
    upgrade.on_upgrade(move |socket| async move {
        let transport = Transport::websocket(socket);
        let served = connection::serve(gateway, transport, origin, permit.clone());
        permit.serve(Box::pin(served)).await;
    })
}
