//! The state that all calls of the gRPC gateway share, which is their limits and metrics, and the
//! mapping of request paths to methods.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tailwater_feed::api::own_clients;
use tailwater_feed::api::streams::Streams;
use tailwater_service::{Quota, ServiceContext};
use tonic::Code;

use crate::reflection::{V1_PATH, V1ALPHA_PATH};

const ADDRESS_UNAUTHENTICATED_CALLS_MAX: usize = 2048;
const WATCHERS_MAX: usize = 4096;
/// The limit on one address's health watchers, which leaves most streams of a connection to other
/// calls.
const ADDRESS_WATCHERS_MAX: usize = 256;

/// One instance of the gateway.
pub(crate) struct Gateway {
    pub(crate) context: Arc<ServiceContext>,
    /// The subscriptions to topics, with their limits and the signal for shutdown.
    pub(crate) streams: Arc<Streams>,
    /// The quota of calls that have their own Kafka client.
    pub(crate) own_clients: Quota,
    /// The calls that wait for authentication or a health check. There is only a limit for each
    /// address, because a total limit would let strangers lock users out.
    pub(crate) unauthenticated_calls: Quota,
    pub(crate) health_watchers: Quota,
    calls: Family<[(&'static str, String); 2], Counter>,
}

impl Gateway {
    pub(crate) fn new(context: Arc<ServiceContext>) -> Self {
        let gateway = Self {
            streams: Streams::new(&context),
            context,
            own_clients: own_clients(),
            unauthenticated_calls: Quota::unlimited()
                .with_owner_max(ADDRESS_UNAUTHENTICATED_CALLS_MAX),
            health_watchers: Quota::new(WATCHERS_MAX).with_owner_max(ADDRESS_WATCHERS_MAX),
            calls: Family::default(),
        };
        gateway.context.register_metric(
            "calls",
            "Calls that the gateway has ended",
            gateway.calls.clone(),
        );
        gateway
    }

    pub(crate) fn count_call(&self, method: Method, code: Code) {
        let labels = [
            ("method", format!("{method:?}")),
            ("code", format!("{code:?}")),
        ];
        self.calls.get_or_create(&labels).inc();
    }
}

/// The method of a call.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Method {
    Produce,
    ProduceStream,
    Read,
    Subscribe,
    ListTopics,
    DescribeTopic,
    CreateTopic,
    AlterTopic,
    DeleteTopic,
    Check,
    Watch,
    Reflection,
    Unknown,
}

impl Method {
    pub(crate) fn from_path(path: &str) -> Self {
        match path {
            "/tailwater.v1.Records/Produce" => Self::Produce,
            "/tailwater.v1.Records/ProduceStream" => Self::ProduceStream,
            "/tailwater.v1.Records/Read" => Self::Read,
            "/tailwater.v1.Records/Subscribe" => Self::Subscribe,
            "/tailwater.v1.Topics/ListTopics" => Self::ListTopics,
            "/tailwater.v1.Topics/DescribeTopic" => Self::DescribeTopic,
            "/tailwater.v1.Topics/CreateTopic" => Self::CreateTopic,
            "/tailwater.v1.Topics/AlterTopic" => Self::AlterTopic,
            "/tailwater.v1.Topics/DeleteTopic" => Self::DeleteTopic,
            "/grpc.health.v1.Health/Check" => Self::Check,
            "/grpc.health.v1.Health/Watch" => Self::Watch,
            V1_PATH | V1ALPHA_PATH => Self::Reflection,
            _ => Self::Unknown,
        }
    }
}
