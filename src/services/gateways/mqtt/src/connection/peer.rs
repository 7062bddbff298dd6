//! The identity of a connected MQTT client, with the helpers that write to Kafka and to the log on
//! its behalf.
//!
//! The handshake creates the [`Peer`], and all parts of the connection then share it.

use std::sync::Arc;

use tailwater_client::Record;
use tailwater_service::ConnectedClient;
use tokio::time::Instant;

use crate::access::Device;
use crate::error::{MqttError, Result};
use crate::instance::Instance;
use crate::mailbox::Mailbox;
use crate::message::Message;
use crate::session::Location;
use crate::store::{Claim, Part, Reservation, Retained};
use crate::write::AtomicWrite;

/// The length at which a topic name in the log, or a description of lost records, is truncated.
const TEXT_BYTES_MAX: usize = 400;

/// The part of a connection that does not change.
pub(super) struct Peer {
    pub(super) instance: Arc<Instance>,
    /// The client's credentials, permissions and rate limit.
    pub(super) device: Device,
    pub(super) principal: Arc<str>,
    pub(super) client_id: Arc<str>,
    /// The lock on the client ID among all gateways.
    pub(super) claim: Arc<Claim>,
    /// The notifications from other tasks.
    pub(super) mailbox: Arc<Mailbox>,
    /// The entry in the list of connected clients, which counts the client's messages.
    pub(super) registration: ConnectedClient,
}

impl Peer {
    /// Admits a write that adds `bytes` to the user's stored state. Returns `None` for no bytes.
    pub(super) fn reserve(&self, part: Part, bytes: usize) -> Result<Option<Reservation>> {
        let priority = self.device.caller.priority();
        self.instance
            .store
            .memory
            .reserve(part, &self.principal, bytes, priority)
    }

    /// Writes messages and the session's record in one transaction.
    pub(super) fn write_atomically(
        &self,
        messages: Vec<Message>,
        session: Option<Record>,
        reservations: Vec<Reservation>,
    ) -> impl Future<Output = Result<()>> + use<> {
        let claim = Arc::clone(&self.claim);
        let principal = Arc::clone(&self.principal);
        self.instance.transactions.submit(AtomicWrite {
            claim,
            principal,
            messages,
            session,
            reservations,
        })
    }

    /// Returns whether a retained message is from this user and client ID. Those fields can be
    /// trusted, because only gateways write the stored retained messages.
    pub(super) fn has_published(&self, retained: &Retained) -> bool {
        let has_users = self.instance.environment.context.requires_credentials();
        retained.message.client_id == self.client_id
            && (!has_users || retained.principal == self.principal)
    }

    /// Returns whether a newer message with the same name is retained in another partition.
    pub(super) fn is_replaced_elsewhere(&self, message: &Message, location: Location) -> bool {
        let current = self.instance.store.table().retained(&message.name);
        current.is_some_and(|current| {
            current.location.partition != location.partition
                && current.message.timestamp_ms > message.timestamp_ms
        })
    }

    /// Logs that the session may have missed messages, and notes that for the client in the
    /// session's `gap`.
    pub(super) fn report_gap(&self, gap: &mut Option<Arc<str>>, records: &str) {
        self.instance.environment.metrics.gaps.inc();
        tracing::warn!(
            client_id = &*self.client_id,
            user = self.device.caller.owner(),
            records,
            "records were deleted before an MQTT session had received them"
        );
        gap.get_or_insert_with(|| truncated(records).into());
    }

    /// Counts and logs a message that is not accepted.
    pub(super) fn reject_message(&self, message: &Message, error: &MqttError) {
        self.instance.environment.metrics.rejected_messages.inc();
        self.log_rejection(Some(&message.name), error);
    }

    /// Logs why a packet is rejected, which MQTT 3.1.1 cannot tell the client.
    pub(super) fn log_rejection(&self, name: Option<&str>, error: &MqttError) {
        if let Some(suppressed) = self.device.limits().admit_log_line(Instant::now()) {
            tracing::warn!(
                client_id = &*self.client_id,
                user = self.device.caller.owner(),
                address = %self.device.caller.address(),
                topic_name = name.map(truncated),
                %error,
                suppressed,
                "rejected an MQTT packet"
            );
        }
    }
}

pub(super) fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}
