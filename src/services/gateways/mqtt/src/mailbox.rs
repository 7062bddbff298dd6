//! The notifications that other tasks leave for an MQTT connection.
//!
//! A task changes a field of the [`Mailbox`] and then notifies [`Mailbox::changed`], which the
//! connection's loop waits for. A *lease* is a message of a shared subscription that is lent to
//! this connection until the client acknowledges it.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};

use tailwater_feed::GapNotice;
use tokio::sync::{Notify, Semaphore};

use crate::delivery::Lease;
use crate::error::{MqttError, Result};

/// A connection's notifications.
pub(crate) struct Mailbox {
    /// Notified after every change to the mailbox, and when a topic has new records for the
    /// connection.
    pub(crate) changed: Notify,
    /// The unsent messages of shared subscriptions. Each has a permit of `credit`.
    pub(crate) leases: Mutex<VecDeque<Lease>>,
    /// The number of further leases that the connection may take.
    pub(crate) credit: Arc<Semaphore>,
    /// The notice that records of a shared subscription were deleted before their delivery. The
    /// connection takes the notice and stores it in its session.
    pub(crate) gap: Mutex<Option<Arc<GapNotice>>>,
    closed: OnceLock<MqttError>,
}

impl Mailbox {
    pub(crate) fn new(leases_max: usize) -> Arc<Self> {
        Arc::new(Self {
            changed: Notify::new(),
            leases: Mutex::default(),
            credit: Arc::new(Semaphore::new(leases_max)),
            gap: Mutex::default(),
            closed: OnceLock::new(),
        })
    }

    /// Tells the connection to end. The first reason counts.
    pub(crate) fn close(&self, reason: &MqttError) {
        _ = self.closed.set(reason.clone());
        self.changed.notify_one();
    }

    /// Fails if the connection must end.
    pub(crate) fn check(&self) -> Result<()> {
        match self.closed.get() {
            Some(reason) => Err(reason.clone()),
            None => Ok(()),
        }
    }
}
