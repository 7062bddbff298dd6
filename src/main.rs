//! The `tailwater` binary: the only place where the broker, the client commands and the services
//! meet.
//!
//! It is recompiled after every change, so it holds only the list of services and the dispatch in
//! `binary`.
#![allow(
    clippy::disallowed_methods,
    reason = "the binary's own code runs outside the shards"
)]

mod binary;

use std::process::ExitCode;

// This dependency only unifies the features of the others.
#[cfg(feature = "tools")]
use workspace_hack as _;

#[global_allocator]
static ALLOCATOR: tailwater_shards::CachingAllocator = tailwater_shards::CachingAllocator;

/// Lists the services, each with its name, feature, implementation and the file with its keys. That
/// file is compiled here even if the service's crate is not, so that all editions have the same
/// flags and accept the same configuration.
macro_rules! services {
    ($($name:ident: $feature:literal, $service:expr, $keys:literal;)+) => {
        $(#[path = $keys] mod $name;)+
        const KEYS_BY_SERVICE: &[&[tailwater_settings::Key]] = &[$($name::KEYS),+];

        #[cfg(feature = "tools")]
        fn catalog() -> tailwater_service_host::Catalog {
            tailwater_service_host::Catalog {
                names: &[$(stringify!($name)),+],
                keys: binary::service_keys(),
                built: &[$(#[cfg(feature = $feature)] &const { $service }),+],
            }
        }
    };
}

services! {
    console: "tools", tailwater_console::ConsoleService, "services/console/src/keys.rs";
    registry: "tools", tailwater_registry::RegistryService, "services/registry/src/keys.rs";
    http: "tools", tailwater_http::HttpService(tailwater_cli::apply_remote_file), "services/gateways/http/src/keys.rs";
    analytics: "analytics", tailwater_analytics::AnalyticsService, "services/analytics/service/src/keys.rs";
    edge: "edge", tailwater_edge::EdgeService, "services/edge/src/keys.rs";
    mqtt: "mqtt", tailwater_mqtt::MqttService, "services/gateways/mqtt/src/keys.rs";
    amqp: "amqp", tailwater_amqp::AmqpService, "services/gateways/amqp/src/keys.rs";
    redis: "redis", tailwater_redis::RedisService, "services/gateways/redis/src/keys.rs";
    grpc: "grpc", tailwater_grpc::GrpcService, "services/gateways/grpc/src/keys.rs";
    graphql: "graphql", tailwater_graphql::GraphqlService, "services/gateways/graphql/src/keys.rs";
}

fn main() -> ExitCode {
    binary::run()
}
