//! The controller's decisions about the brokers and partitions of a cluster.

#![allow(unused_variables)]

use std::time::Duration;

use super::Controller;
use crate::{MetadataRecord, MetadataState};

/// The timing of a cluster's controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControllerConfig {
    /// `broker.session.timeout.ms`: a broker is fenced after this time without a heartbeat.
    pub session_timeout: Duration,
}

/// The interface that only a cluster's controller uses. Times are monotonic, from an arbitrary origin. Returned records
/// have already been applied to the state, as with [`Controller::handle`].
impl Controller {
    /// Creates the active controller of a cluster from the committed state. Every unfenced broker starts a new session.
    pub fn activate(state: MetadataState, config: ControllerConfig, now: Duration) -> Self {
        todo!("controller")
    }

    /// Sets the time for the calls that follow. If it has jumped, this controller was paused, and all sessions are
    /// extended by the jump.
    pub fn set_time(&mut self, now: Duration) {
        todo!("controller")
    }

    /// Does the periodic work: fences brokers whose session has expired, and returns leadership to preferred replicas.
    /// Call it every few tens of milliseconds.
    pub fn tick(&mut self) -> Vec<MetadataRecord> {
        todo!("controller")
    }

    /// Sets the number of voters, on which the default replication factor and `min.insync.replicas` depend. Call it
    /// after [`Self::activate`] before any request, and whenever the number changes.
    pub fn set_voter_count(&mut self, voters: usize) -> Vec<MetadataRecord> {
        todo!("controller")
    }

    /// Counts a broker's session from `last_contact` instead of from the activation. Used for the previous controller.
    pub fn backdate_session(&mut self, broker_id: i32, last_contact: Duration) {
        todo!("controller")
    }

    /// Ends a broker's session now, because a connection to it was refused.
    pub fn end_session(&mut self, broker_id: i32) -> Vec<MetadataRecord> {
        todo!("controller")
    }
}
