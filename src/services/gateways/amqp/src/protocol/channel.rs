//! The numbering and flow control that the links of a session share (AMQP 1.0, 2.5.6).

use std::collections::BTreeMap;

use fe2o3_amqp_types::definitions::Role;
use fe2o3_amqp_types::messaging::DeliveryState;
use fe2o3_amqp_types::performatives::{Disposition, Flow};
use serde::Serialize;

use crate::codec::frame::Output;

/// The gateway's session windows, which each flow frame renews. Link credit and TCP do the limiting.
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
    /// Whether the client has ended the session, and so gets no more frames of links.
    pub(super) is_ending: bool,
}

/// Returns what is left of a window or credit that the client granted when it had `seen` so much of what is now `sent`.
pub(super) fn remaining(granted: u32, seen: u32, sent: u32) -> u32 {
    granted.saturating_add_signed(seen.wrapping_sub(sent) as i32)
}

impl Channel {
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

    pub(super) fn link_flow(&self, handle: u32, delivery_count: u32, credit: u32) -> Flow {
        Flow {
            handle: Some(handle.into()),
            delivery_count: Some(delivery_count),
            link_credit: Some(credit),
            ..self.flow()
        }
    }

    pub(super) fn settle(
        &self,
        out: &mut Output,
        role: Role,
        (first, last): (u32, u32),
        state: Option<DeliveryState>,
    ) {
        let last = (last != first).then_some(last);
        self.send(
            out,
            &Disposition {
                role,
                first,
                last,
                settled: true,
                state,
                batchable: false,
            },
        );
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
