//! A standalone broker's control plane: decides metadata changes on shard 0, writes them to its WAL
//! and publishes them.
//!
//! Changes run one at a time; the next waits while one is being written or published. The response
//! is sent once the change is durable and every shard has applied it. A caller that is cancelled or
//! times out does not stop the change, because shard 0 always finishes a request that it has
//! received.
//!
//! That wait includes the end of all writes to deleted logs, because a read-only broker may get the
//! same topic ID again. The controller changes its state and appends the records without an await,
//! so a checkpoint never contains a change that is not in the WAL.
//!
//! Running a standalone broker as a Raft quorum of one would make this module unnecessary, but
//! would add files, slow down startup and add ISR bookkeeping to every append. A read-only broker
//! copies a metadata backup by calling this module directly. That change is no controller request,
//! because other nodes can send those.

use std::any::Any;
use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use tailwater_metadata::{
    Controller, ControllerRequest, ControllerResponse, Decision, MetadataImage, MetadataRecord,
    MetadataState,
};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{spawn_blocking, wall_clock_ms};

use crate::broker::BrokerShard;
use crate::remote::read_only;
use crate::replica_manager::LogDrops;
use crate::{BrokerError, BudgetWarning, ControlPlane};

/// The most items (topics, configuration entries, ACLs) in a request that is processed directly on
/// shard 0. Larger requests go to a worker thread, because they could delay shard 0's other work.
const INLINE_ITEMS_MAX: usize = 64;

/// A standalone broker's controller and its request queue.
pub(crate) struct LocalControlPlane {
    /// Weak, because the broker owns its control plane.
    broker: Weak<BrokerShard>,
    /// Shared with the storage's checkpoints. A checkpoint saves the controller's state, so that
    /// recovery need not replay the older part of the WAL.
    controller: Rc<RefCell<Controller>>,
    /// Has one permit, so that changes run one at a time.
    turn: Semaphore,
    budget_warning: BudgetWarning,
}

impl LocalControlPlane {
    /// Creates a controller with the recovered `metadata`, and makes it the control plane of shard
    /// 0's `broker`.
    pub(crate) fn start(broker: &Rc<BrokerShard>, metadata: MetadataState) {
        let controller = Controller::new(metadata, broker.generation.0, broker.nodes.clone())
            .with_cluster_id(broker.cluster_id)
            .with_log_shards(broker.log_shards);
        let controller = Rc::new(RefCell::new(controller));
        broker.set_control_plane(Rc::new(Self {
            broker: Rc::downgrade(broker),
            controller: Rc::clone(&controller),
            turn: Semaphore::new(1),
            budget_warning: BudgetWarning::default(),
        }));
        let snapshot = move || controller.borrow().state().snapshot();
        broker.storage.set_metadata_snapshot(Rc::new(snapshot));
    }

    /// Returns the control plane of `broker` if that is shard 0 of a standalone broker.
    pub(crate) fn of(broker: &BrokerShard) -> Option<&Self> {
        let control_plane: &dyn Any = broker.control_plane().ok()?;
        control_plane.downcast_ref()
    }

    /// Passes `request` and the controller to `handle`, then writes the resulting records to the
    /// WAL and publishes them. `handle` runs on a worker thread if `is_large` returns true for the
    /// request. Requests run in the order of the calls.
    pub(crate) async fn change_metadata<R: Send + 'static, T: Send + 'static>(
        &self,
        request: R,
        is_large: fn(&R, &MetadataImage) -> bool,
        handle: fn(&mut Controller, R) -> Decision<T>,
    ) -> Result<T, BrokerError> {
        let broker = self.broker()?;
        let _permit = self.turn.acquire(1).await;

        // Decide the change, which updates the controller's state, and encode its records.
        self.controller
            .borrow_mut()
            .set_wall_clock_ms(wall_clock_ms());
        let is_large = is_large(&request, self.controller.borrow().state().image());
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
            // The worker thread changes a copy of the controller. Meanwhile the permit blocks other
            // changes, and checkpoints see the old state until the copy replaces it.
            let mut copy = self.controller.borrow().clone();
            let (decided, copy) = spawn_blocking(move || (decide(&mut copy), copy)).await;
            self.controller.replace(copy);
            decided
        } else {
            decide(&mut self.controller.borrow_mut())
        };
        self.budget_warning.log_for(&self.controller.borrow());

        // Make the records durable.
        // There must be no await between changing the state and these appends, so that a checkpoint
        // never contains a change that has not been appended to the WAL.
        for entry in entries {
            broker.storage.append_metadata(entry);
        }
        if !records.is_empty() && !records.iter().any(responds_early) {
            broker.storage.wait_metadata_durable().await?;
        }

        // Apply the records on every shard before responding.
        if records.iter().any(affects_shards) {
            let image = Arc::new(self.controller.borrow().state().image().clone());
            broker
                .publish_metadata(image, Some(records), LogDrops::Awaited)
                .await;
        }
        Ok(response)
    }

    fn broker(&self) -> Result<Rc<BrokerShard>, BrokerError> {
        self.broker.upgrade().ok_or(BrokerError::ShuttingDown)
    }
}

impl ControlPlane for LocalControlPlane {
    fn call_controller(
        &self,
        request: ControllerRequest,
    ) -> LocalBoxFuture<'_, Result<ControllerResponse, BrokerError>> {
        Box::pin(async move {
            read_only::check_allowed(&*self.broker()?, &request)?;
            let is_large = |request: &ControllerRequest, image: &MetadataImage| {
                request.has_more_items_than(INLINE_ITEMS_MAX, image)
            };
            self.change_metadata(request, is_large, Controller::handle)
                .await
        })
    }
}

/// Returns whether the shards need a new metadata image after `change`.
fn affects_shards(change: &MetadataRecord) -> bool {
    !matches!(change, MetadataRecord::GrantProducerIds { .. })
}

/// Returns whether the response to this kind of change is sent before the change is durable. That
/// is a deliberate bug (a [`Mutant`]), which only tests enable to prove that they detect it.
fn responds_early(change: &MetadataRecord) -> bool {
    mutant::is_injected(match change {
        MetadataRecord::SetPlacement { .. } => return false,
        MetadataRecord::CreateTopic { .. } | MetadataRecord::CreateMirror { .. } => {
            Mutant::CreateAckedEarly
        }
        MetadataRecord::DeleteTopic { .. } => Mutant::DeleteAckedEarly,
        MetadataRecord::SetPartitions { .. } => Mutant::PartitionsAckedEarly,
        MetadataRecord::GrantProducerIds { .. } => Mutant::ProducerIdsReused,
        _ => Mutant::ConfigAckedEarly,
    })
}
