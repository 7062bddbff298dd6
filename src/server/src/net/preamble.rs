//! Accepts connections from other nodes of the cluster, and finds out which *shard* (server thread)
//! should serve each connection.
//!
//! Another node begins each connection with a short *preamble* that names the shard it wants to
//! reach. A socket cannot move to another shard once it is registered for readiness events, so the
//! preamble is read by polling, with pauses. The preamble follows the TCP handshake directly, and
//! is usually there at the first or second attempt.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};

use tailwater_backoff::Backoff;
use tailwater_shards::{Accepted, Counter, Listener, ShardId, count, sleep, spawn, timeout};
use tailwater_wire::cluster_rpc::{PREAMBLE_BYTES, parse_preamble};

use crate::constants::{
    PREAMBLE_PAUSE_MAX, PREAMBLE_PAUSE_MIN, PREAMBLE_TIMEOUT, PREAMBLES_PENDING_MAX,
};
use crate::net::listener::accept;

/// Accepts connections forever, and passes each to `take` with the shard that it asks for. Dropping
/// the future closes the listener and all connections that have not been passed on.
pub(crate) async fn accept_peers(
    listener: Listener,
    take: impl AsyncFn(Accepted, ShardId) + Clone + 'static,
) {
    // Each preamble is read in a task of its own, so that a silent peer does not block the accept
    // loop.
    let pending = RefCell::new(VecDeque::new());
    let read = async |accepted, peer| {
        let take = take.clone();
        let task = spawn("preamble", async move {
            let read = timeout(PREAMBLE_TIMEOUT, read_preamble(&accepted)).await;
            match read.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
                Ok(shard) => take(accepted, shard).await,
                Err(error) => {
                    count(Counter::ClosedBadRequest);
                    tracing::debug!(%peer, %error, "closing connection to the cluster listener");
                }
            }
        });

        // Bound the number of those tasks by giving up the oldest.
        let mut pending = pending.borrow_mut();
        if pending.len() == PREAMBLES_PENDING_MAX {
            // Dropping the task cancels it, unless it has finished.
            drop(pending.pop_front());
        }
        pending.push_back(task);
    };
    accept(listener, read).await;
}

/// Polls for the preamble until it is complete, and returns the shard that it names.
async fn read_preamble(accepted: &Accepted) -> io::Result<ShardId> {
    let mut bytes = [0; PREAMBLE_BYTES];
    let mut arrived = 0;
    let mut backoff = Backoff::new(PREAMBLE_PAUSE_MIN, PREAMBLE_PAUSE_MAX);
    while arrived < PREAMBLE_BYTES {
        match accepted.try_read(&mut bytes[arrived..]) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => arrived += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                sleep(backoff.next_delay()).await;
            }
            Err(error) => return Err(error),
        }
    }

    let not_a_node =
        || io::Error::other("the peer is not a Tailwater node; clients must use a client listener");
    parse_preamble(bytes).map(ShardId).ok_or_else(not_a_node)
}
