//! The state that all requests share, and that of one client.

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

const THREADS_MAX: usize = 32;
const USER_THREADS_MAX: usize = 4;

/// One instance of the gateway.
pub(crate) struct Gateway {
    pub(crate) service: Arc<ServiceContext>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) own_clients: Quota<String>,
    pub(crate) failed_operations: Counter,
    operations: Counter,
    threads: Budget,
    registry: Option<RegistryClient>,
}

impl Gateway {
    pub(crate) fn new(service: Arc<ServiceContext>, registry: Option<RegistryClient>) -> Self {
        let (operations, failed_operations): (Counter, Counter) = Default::default();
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
            threads: Budget::with_share(THREADS_MAX, USER_THREADS_MAX),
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

    /// Returns a renderer that leaves keys and values unchanged, or else decodes them with the caller's schemas.
    pub(crate) fn renderer(&self, decodes: bool) -> Renderer {
        let encoding = if decodes {
            RequestedEncoding::Auto
        } else {
            RequestedEncoding::Text
        };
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

    /// Runs an operation without delaying the runtime's other tasks, because juniper never yields.
    ///
    /// It takes one of its principal's threads only while it is polled. In a `WorkerPool` it would also keep the thread
    /// while it waits for the brokers or its client.
    pub(crate) async fn run<T>(
        &self,
        operation: BoxFuture<'_, Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        self.gateway.operations.inc();
        let mut operation = AssertUnwindSafe(operation).catch_unwind();
        let result = loop {
            let thread = self.gateway.threads.acquire(&self.principal, 1).await;
            if let Poll::Ready(result) =
                poll_fn(|cx| Poll::Ready(block_in_place(|| operation.poll_unpin(cx)))).await
            {
                break result.unwrap_or_else(|_| Err(ServiceError::Internal.into()));
            }
            drop(thread);
            // The operation has registered this task's waker.
            futures_util::pending!();
        };
        result.inspect_err(|_| _ = self.gateway.failed_operations.inc())
    }
}
