//! The state that all requests of the GraphQL gateway share ([`Gateway`]), and the state of one
//! client ([`Session`]).
//!
//! Both transports, HTTP and WebSocket, create a session for an authenticated client and execute
//! its operations with [`Session::run`]. That limits the threads that each user can occupy.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::Poll;

use axum::http::{HeaderMap, header};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use prometheus_client::metrics::counter::Counter;
use tailwater_feed::api::own_clients;
use tailwater_feed::api::render::{Renderer, RequestedEncoding};
use tailwater_feed::api::streams::Streams;
use tailwater_schema::RegistryClient;
use tailwater_service::{
    Budget, Caller, ConnectedClient, Quota, ServiceContext, ServiceError, header_text,
};
use tokio::task::block_in_place;

use crate::error::RequestError;

/// The limits on threads that execute operations at the same moment, in total and for one user.
const THREADS_MAX: usize = 32;
const USER_THREADS_MAX: usize = 4;

/// One instance of the gateway.
pub(crate) struct Gateway {
    pub(crate) service: Arc<ServiceContext>,
    /// The subscriptions to topics, with their limits and the signal for shutdown.
    pub(crate) streams: Arc<Streams>,
    /// Each user's quota of requests that have a Kafka client of their own.
    pub(crate) own_clients: Quota,
    pub(crate) failed_operations: Counter,
    operations: Counter,
    threads: Budget,
    registry: Option<RegistryClient>,
}

impl Gateway {
    pub(crate) fn new(service: Arc<ServiceContext>, registry: Option<RegistryClient>) -> Self {
        let operations = Counter::default();
        let failed_operations = Counter::default();
        service.register_metric("operations", "Started operations", operations.clone());
        service.register_metric(
            "failed_operations",
            "Operations with errors",
            failed_operations.clone(),
        );

        Self {
            streams: Streams::new(&service),
            service,
            own_clients: own_clients(),
            failed_operations,
            operations,
            threads: Budget::new(THREADS_MAX).with_owner_max(USER_THREADS_MAX),
            registry,
        }
    }
}

/// An authenticated HTTP request or WebSocket.
pub(crate) struct Session {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) caller: Caller,
    pub(crate) principal: String,
    pub(crate) client: ConnectedClient,
}

impl Session {
    pub(crate) fn new(
        gateway: Arc<Gateway>,
        caller: Caller,
        headers: &HeaderMap,
        protocol: &str,
    ) -> Arc<Self> {
        let id = header_text(headers, header::USER_AGENT);
        let client = gateway
            .service
            .register_client(caller.name(), caller.address(), id);
        client.set_details(protocol);

        Arc::new(Self {
            gateway,
            principal: caller.principal(),
            caller,
            client,
        })
    }

    /// Returns a renderer for records. With `decodes`, it converts keys and values with the schemas
    /// that the caller may read. Otherwise it leaves them unchanged.
    pub(crate) fn renderer(&self, decodes: bool) -> Renderer {
        let encoding = if decodes {
            RequestedEncoding::Auto
        } else {
            RequestedEncoding::Text
        };

        // Requests with the same credentials (a *login*) share one schema registry client, which
        // uses those credentials.
        let of_login = |shared: &RegistryClient| {
            self.caller
                .state(|| shared.with_authorization(self.caller.authorization()))
        };

        Renderer {
            principal: self.principal.clone(),
            registry: self.gateway.registry.as_ref().map(of_login),
            keys: encoding,
            values: encoding,
        }
    }

    /// Runs an operation without delaying the runtime's other tasks, although juniper, the GraphQL
    /// library, never yields while it computes.
    ///
    /// Each poll runs in `block_in_place`, and takes one of the principal's threads only for that
    /// poll. In a `WorkerPool`, the operation would keep its thread while it waits for the brokers
    /// or its client.
    pub(crate) async fn run<T>(
        &self,
        operation: BoxFuture<'_, Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        self.gateway.operations.inc();
        let mut operation = AssertUnwindSafe(operation).catch_unwind();

        let result = loop {
            // Poll the operation exactly once.
            let thread = self.gateway.threads.acquire(&self.principal, 1).await;
            let polled =
                poll_fn(|cx| Poll::Ready(block_in_place(|| operation.poll_unpin(cx)))).await;
            if let Poll::Ready(result) = polled {
                break result.unwrap_or_else(|_| Err(ServiceError::Internal.into()));
            }

            // Wait without the thread. The operation has registered this task's waker.
            drop(thread);
            futures_util::pending!();
        };

        if result.is_err() {
            self.gateway.failed_operations.inc();
        }
        result
    }
}
