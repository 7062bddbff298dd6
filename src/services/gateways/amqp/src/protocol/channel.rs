//! The numbering, flow control and settlement that the links of an AMQP session share (AMQP 1.0,
//! 2.5.6).
//!
//! A session counts two things. Transfer IDs count frames, and the session's window limits them.
//! Delivery IDs count messages, each of which takes one or more frames. A *disposition* frame gives
//! a range of deliveries an *outcome*, such as accepted, and may *settle* them, which ends them for
//! its sender.
//!
//! A receiver reads either a *queue* (a share group) or a *stream* (a topic from an offset). Only
//! the outcomes of queue deliveries are stored, by the link's *worker*, the task that makes its
//! Kafka requests.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use tailwater_client::AcknowledgeType;

use fe2o3_amqp_types::definitions::Role;
use fe2o3_amqp_types::messaging::DeliveryState;
use fe2o3_amqp_types::performatives::{Disposition, Flow};
use serde::Serialize;

use crate::codec::frame::Output;
use crate::codec::performative as received;
use crate::error::{Failure, Result};
use crate::worker::queue::Settlement;

/// The size of the gateway's session windows, which every flow frame renews. The windows are
/// effectively unlimited, because link credit and TCP provide the backpressure.
pub(super) const WINDOW: u32 = i32::MAX as u32;

/// A delivery from a queue that the gateway has not settled.
pub(super) struct Unsettled {
    pub(super) handle: u32,
    /// The worker's number for the message, or `None` while its outcome is being stored.
    pub(super) sequence: Option<u64>,
}

/// The gateway's end of a session. All IDs are serial numbers (RFC 1982), and wrap.
#[derive(Default)]
pub(super) struct Channel {
    pub(super) number: u16,
    pub(super) next_incoming_id: u32,
    pub(super) next_outgoing_id: u32,
    /// The number of transfer frames that the client still accepts.
    pub(super) remote_window: u32,
    pub(super) next_delivery_id: u32,
    pub(super) unsettled: BTreeMap<u32, Unsettled>,
    /// Whether the client has ended the session. From then on, the links send no frames.
    pub(super) is_ending: bool,
}

/// Returns what is left of a window or of credit, after subtracting what was in flight.
///
/// The client `granted` the amount when its count was `seen`, and the gateway's count is now
/// `sent`. For example, a grant of 10 at count 3 leaves 6 once the count is 7.
pub(super) fn remaining(granted: u32, seen: u32, sent: u32) -> u32 {
    granted.saturating_add_signed(seen.wrapping_sub(sent) as i32)
}

impl Channel {
    /// Sends a frame on this channel, unless the session is ending.
    pub(super) fn send(&self, out: &mut Output, performative: &impl Serialize) {
        if !self.is_ending {
            out.send(self.number, performative);
        }
    }

    /// Returns a flow frame with the session's state.
    pub(super) fn flow(&self) -> Flow {
        Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: WINDOW,
            handle: None,
            delivery_count: None,
            link_credit: None,
            available: None,
            drain: false,
            echo: false,
            properties: None,
        }
    }

    /// Returns a flow frame with the state of the session and of one link.
    pub(super) fn link_flow(&self, handle: u32, delivery_count: u32, credit: u32) -> Flow {
        Flow {
            handle: Some(handle.into()),
            delivery_count: Some(delivery_count),
            link_credit: Some(credit),
            ..self.flow()
        }
    }

    /// Updates the client's window from one of its flow frames.
    pub(super) fn handle_flow(&mut self, flow: &received::Flow) {
        self.remote_window = remaining(
            flow.incoming_window,
            flow.next_incoming_id,
            self.next_outgoing_id,
        );
    }

    /// Returns, by handle, the sequence number of each link's oldest delivery without an outcome.
    pub(super) fn oldest_unsettled(&self) -> BTreeMap<u32, u64> {
        let mut oldest = BTreeMap::new();
        for delivery in self.unsettled.values() {
            if let Some(sequence) = delivery.sequence {
                let lowest = oldest.entry(delivery.handle).or_insert(sequence);
                *lowest = sequence.min(*lowest);
            }
        }
        oldest
    }

    /// Handles the client's disposition. Calls `store` with the link's handle and the settlement
    /// for each queue delivery that now has an outcome.
    ///
    /// # Errors
    /// The range of deliveries is reversed, and the connection must be closed.
    pub(super) fn handle_disposition(
        &mut self,
        disposition: &received::Disposition,
        out: &mut Output,
        mut store: impl FnMut(u32, Settlement),
    ) -> Result<()> {
        // Ignore a sender's disposition, because the gateway is the first to settle what it
        // receives. Also ignore a report of progress, which has no final state.
        let is_final = disposition.is_settled || disposition.outcome.is_some();
        if !disposition.is_receiver || !is_final {
            return Ok(());
        }

        let &received::Disposition { first, last, .. } = disposition;
        if last.wrapping_sub(first) > i32::MAX as u32 {
            return Err(Failure::invalid(
                "the disposition's last delivery is before its first",
            ));
        }

        // Split a range that wraps around.
        if last < first {
            self.dispose(first..=u32::MAX, disposition, out, &mut store);
            self.dispose(0..=last, disposition, out, &mut store);
        } else {
            self.dispose(first..=last, disposition, out, &mut store);
        }
        Ok(())
    }

    /// Applies a disposition to `ids`, which is a part of its range that does not wrap.
    fn dispose(
        &mut self,
        ids: RangeInclusive<u32>,
        disposition: &received::Disposition,
        out: &mut Output,
        store: &mut impl FnMut(u32, Settlement),
    ) {
        // Pass each queue delivery's outcome to its worker. Taking the sequence number ensures that
        // only the first outcome counts. A delivery that is settled without an outcome is released.
        let mut tracked = Vec::new();
        for (&id, delivery) in self.unsettled.range_mut(ids.clone()) {
            if let Some(sequence) = delivery.sequence.take() {
                let settlement = Settlement {
                    sequence,
                    outcome: disposition.outcome.unwrap_or(AcknowledgeType::Release),
                    confirm: if disposition.is_settled {
                        None
                    } else {
                        Some(id)
                    },
                };
                store(delivery.handle, settlement);
            }
            tracked.push(id);
        }

        if disposition.is_settled {
            for id in tracked {
                self.unsettled.remove(&id);
            }
            return;
        }

        // The client waits for the gateway to settle. The queue deliveries are settled once their
        // outcomes are stored. The gaps between them are deliveries from streams, which have
        // nothing to store, so settle those now. The bounds are `u64`, as they can pass `u32::MAX`.
        let mut gap_start = u64::from(*ids.start());
        let range_end = u64::from(*ids.end()) + 1;
        for gap_end in tracked.into_iter().map(u64::from).chain([range_end]) {
            if gap_start < gap_end {
                self.settle(
                    out,
                    Role::Sender,
                    gap_start as u32..=(gap_end - 1) as u32,
                    None,
                );
            }
            gap_start = gap_end + 1;
        }
    }

    /// Sends a disposition that settles the deliveries `ids`. `role` is the gateway's role.
    pub(super) fn settle(
        &self,
        out: &mut Output,
        role: Role,
        ids: RangeInclusive<u32>,
        state: Option<DeliveryState>,
    ) {
        let (first, last) = ids.into_inner();
        let disposition = Disposition {
            role,
            first,
            last: if last == first { None } else { Some(last) },
            settled: true,
            state,
            batchable: false,
        };
        self.send(out, &disposition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_excludes_deliveries_in_flight_across_the_wrap() {
        assert_eq!(remaining(10, u32::MAX - 1, 2), 6);
        assert_eq!(remaining(1, 5, 9), 0);
        assert_eq!(remaining(u32::MAX, 5, 5), u32::MAX);
    }
}
