//! Runs metadata changes: decides them on shard 0, writes them to the log and publishes them to all shards.
//!
//! Changes run one at a time; the next waits while one is being written or published. The response is sent once the
//! change is durable and every shard has applied it. A caller that is cancelled or times out does not stop the change,
//! because shard 0 always finishes a request that it has received.

use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use tailwater_metadata::{
    Controller, ControllerCall, ControllerRequest, ControllerResponse, Decision, MetadataImage,
    MetadataRecord,
};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{ShardId, random_uuid, spawn_blocking};
use uuid::Uuid;

/// The most items (topics, configuration entries, ACLs) in a request that is processed directly on shard 0. Larger
/// requests go to a worker thread, because they could delay shard 0's other work.
const INLINE_ITEMS_MAX: usize = 64;

/// The controller's response, or an error if its changes could not be made durable.
type ControllerReply = Result<ControllerResponse, BrokerError>;

impl BrokerShard {
    /// Sends a request to the controller on shard 0. Waits first if this shard has too many metadata changes in
    /// flight.
    pub(crate) async fn send_to_controller<C: ControllerCall>(
        &self,
        request: C,
    ) -> Result<C::Response, BrokerError> {
        self.send_to_controller_within(&self.changes, request).await
    }

    /// Like [`Self::send_to_controller`], but with a separate limit on the requests in flight.
    pub(crate) async fn send_to_controller_within<C: ControllerCall>(
        &self,
        limit: &Semaphore,
        request: C,
    ) -> Result<C::Response, BrokerError> {
        let request: ControllerRequest = request.into();
        let run =
            async move |broker: &Rc<BrokerShard>| handle_controller_request(broker, request).await;
        let reply = self.invoke_limited(limit, ShardId(0), CallKind::Control, run);
        Ok(C::extract_response(reply.await??).expect("controller response matches its request"))
    }
}

/// A metadata update: the new image and the records since the previous update.
#[derive(Debug)]
pub(crate) struct MetadataDelta {
    pub(crate) image: Arc<MetadataImage>,
    pub(crate) changes: Vec<MetadataRecord>,
}

/// The controller and its request queue. Exists on shard 0 only.
pub(crate) struct ControllerService {
    controller: Rc<RefCell<Controller>>,
    turn: Semaphore,
}

impl ControllerService {
    /// Wraps `controller`.
    pub(crate) fn new(controller: Controller) -> Self {
        Self {
            controller: Rc::new(RefCell::new(controller)),
            turn: Semaphore::new(1),
        }
    }

    /// Returns the controller, so that checkpoints can snapshot its state.
    pub(crate) fn controller(&self) -> Rc<RefCell<Controller>> {
        self.controller.clone()
    }
}

/// Decides, logs and publishes one request. Requests run in the order of the calls.
async fn handle_controller_request(
    broker: &Rc<BrokerShard>,
    request: ControllerRequest,
) -> ControllerReply {
    if let Some(control_plane) = broker.control_plane.get() {
        return control_plane.call_controller(request).await;
    }
    crate::remote::read_only::check_allowed(broker, &request)?;
    let is_large = |request: &ControllerRequest, image: &MetadataImage| {
        request.has_more_items_than(INLINE_ITEMS_MAX, image)
    };
    change_metadata(broker, request, is_large, Controller::handle).await
}

/// Has a standalone broker's controller `handle` a request, on a worker thread if it `is_large`. Logs and publishes the
/// resulting records.
pub(crate) async fn change_metadata<R: Send + 'static, T: Send + 'static>(
    broker: &Rc<BrokerShard>,
    request: R,
    is_large: fn(&R, &MetadataImage) -> bool,
    handle: fn(&mut Controller, R) -> Decision<T>,
) -> Result<T, BrokerError> {
    let service = broker
        .controller
        .as_ref()
        .expect("controller requests are sent to shard 0 only");
    let _permit = service.turn.acquire(1).await;
    let is_large = is_large(&request, service.controller.borrow().state().image());
    let decide = move |controller: &mut Controller| {
        let decision = handle(controller, request);
        let entries: Vec<_> = decision
            .records
            .iter()
            .map(MetadataRecord::encode)
            .collect();
        (decision, entries)
    };
    let (Decision { response, records }, entries) = if is_large {
        // The worker thread changes a copy of the controller. Meanwhile the permit blocks other changes, and
        // checkpoints see the old state until the copy replaces it.
        let mut copy = service.controller.borrow().clone();
        let (decided, copy) = spawn_blocking(move || (decide(&mut copy), copy)).await;
        service.controller.replace(copy);
        decided
    } else {
        decide(&mut service.controller.borrow_mut())
    };
    // There must be no await between changing the state and these appends, so that a checkpoint never contains a change
    // that has not been appended to the WAL.
    for entry in entries {
        broker.storage.append_metadata(entry);
    }
    broker
        .clamp_warning
        .log_for(service.controller.borrow().state().image(), &records);
    if !records.is_empty() {
        if !records.iter().any(responds_early) {
            broker.storage.wait_metadata_durable().await?;
        }
        publish(broker, service, records).await;
    }
    Ok(response)
}

/// Returns whether a mutation test has enabled the deliberate bug that responds to this kind of change before it is
/// durable.
fn responds_early(change: &MetadataRecord) -> bool {
    mutant::is(match change {
        MetadataRecord::CreateTopic { .. } | MetadataRecord::CreateShadow { .. } => {
            Mutant::CreateAckedEarly
        }
        MetadataRecord::DeleteTopic { .. } => Mutant::DeleteAckedEarly,
        MetadataRecord::SetPartitions { .. } => Mutant::PartitionsAckedEarly,
        MetadataRecord::GrantProducerIds { .. } => Mutant::ProducerIdsReused,
        _ => Mutant::ConfigAckedEarly,
    })
}

/// Generates a random topic ID.
pub(crate) fn new_topic_id() -> Uuid {
    Uuid::from_bytes(random_uuid())
}

/// Sends the update to all shards, including this one, and waits until all have applied it.
async fn publish(
    broker: &Rc<BrokerShard>,
    service: &ControllerService,
    changes: Vec<MetadataRecord>,
) {
    if changes
        .iter()
        .all(|change| matches!(change, MetadataRecord::GrantProducerIds { .. }))
    {
        return;
    }
    let image = Arc::new(service.controller.borrow().state().image().clone());
    let delta = Arc::new(MetadataDelta { image, changes });
    let apply = async move |broker: &Rc<BrokerShard>| broker.apply_metadata(delta).await;
    // Ignore errors: a shard is unreachable only when the process is shutting down.
    broker.broadcast(apply).await;
}
