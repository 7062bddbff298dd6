//! The broker's connection to its controller.
//!
//! Any shard changes the cluster metadata by calling [`BrokerShard::send_to_controller`]. That
//! forwards the request to shard 0, which passes it to the [`ControlPlane`]. The control plane has
//! the change decided and committed, and then publishes the new metadata to all shards. A
//! standalone broker uses `local`, and a cluster node uses the implementation in the `cluster`
//! crate.

mod budget_warning;
mod local;

use std::any::Any;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_metadata::balancer::BalancerStatus;
use tailwater_metadata::{ControllerCall, ControllerRequest, ControllerResponse};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{ShardId, random_uuid};
use uuid::Uuid;

use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;

pub use budget_warning::BudgetWarning;
pub(crate) use local::LocalControlPlane;

/// The source of a broker's metadata: a cluster node's part in the metadata quorum, or a standalone
/// broker's own controller. It runs on shard 0.
pub trait ControlPlane: Any {
    /// Sends a request to the active controller, and retries while there is none. Returns once this
    /// node's shards have applied the changes, or have had a short time to do so.
    ///
    /// # Errors
    /// `RequestTimedOut` if no controller responded in time. The request may have taken effect, or
    /// may still do so.
    fn call_controller(
        &self,
        request: ControllerRequest,
    ) -> LocalBoxFuture<'_, Result<ControllerResponse, BrokerError>>;

    /// Returns the status of the balancer, which moves replicas between brokers. Returns `None`
    /// unless this node is the active controller of a cluster.
    fn balancer_status(&self) -> Option<Arc<BalancerStatus>> {
        None
    }

    /// Handles an encoded request from another node's control plane, and returns the encoded
    /// response.
    ///
    /// # Errors
    /// `ShuttingDown` if this control plane serves no peers, which is the default.
    fn handle_peer_request(
        &self,
        _request: Bytes,
    ) -> LocalBoxFuture<'_, Result<Bytes, BrokerError>> {
        Box::pin(async { Err(BrokerError::ShuttingDown) })
    }
}

impl BrokerShard {
    /// Connects a cluster node to its control plane. Must be called once, on shard 0. See
    /// [`Broker::set_control_plane`](crate::Broker::set_control_plane).
    pub(crate) fn set_control_plane(&self, control_plane: Rc<dyn ControlPlane>) {
        assert_eq!(self.shard, ShardId(0), "the control plane is on shard 0");
        let is_first = self.control_plane.set(control_plane).is_ok();
        assert!(is_first, "a broker has one control plane");
    }

    /// Returns the control plane, or `ShuttingDown` if it is not running. Must be called on shard
    /// 0.
    pub(crate) fn control_plane(&self) -> Result<&dyn ControlPlane, BrokerError> {
        let control_plane = self.control_plane.get().map(Rc::as_ref);
        control_plane.ok_or(BrokerError::ShuttingDown)
    }

    /// Sends a request to the controller, through shard 0. Waits first if this shard has too many
    /// metadata changes in flight.
    pub(crate) async fn send_to_controller<C: ControllerCall>(
        &self,
        request: C,
    ) -> Result<C::Response, BrokerError> {
        self.send_to_controller_within(&self.metadata_changes, request)
            .await
    }

    /// Like [`Self::send_to_controller`], but with a separate limit on the requests in flight.
    pub(crate) async fn send_to_controller_within<C: ControllerCall>(
        &self,
        limit: &Semaphore,
        request: C,
    ) -> Result<C::Response, BrokerError> {
        let response = self.call_control_plane(limit, request.into()).await?;
        Ok(C::extract_response(response).expect("controller response matches its request"))
    }

    /// Passes a request to the control plane. It is not generic, so that it is compiled once for
    /// all types of request.
    fn call_control_plane<'a>(
        &'a self,
        limit: &'a Semaphore,
        request: ControllerRequest,
    ) -> LocalBoxFuture<'a, Result<ControllerResponse, BrokerError>> {
        let call = async move |broker: &Rc<BrokerShard>| {
            broker.control_plane()?.call_controller(request).await
        };
        Box::pin(async move {
            self.invoke_limited(limit, ShardId(0), CallKind::Control, call)
                .await?
        })
    }
}

/// Generates a random topic ID.
pub(crate) fn new_topic_id() -> Uuid {
    Uuid::from_bytes(random_uuid())
}
