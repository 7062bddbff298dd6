//! The accept loop of one listener.

use std::net::SocketAddr;

use tailwater_backoff::Backoff;
use tailwater_shards::{Accepted, Listener, now, sleep, yield_now};

use crate::constants::{ACCEPT_BACKOFF_MAX, ACCEPT_BACKOFF_MIN, ACCEPTING_MAX};

/// Accepts connections forever, passing each to `take` before accepting the next. Yields
/// periodically, so that a connection flood cannot starve the shard's other tasks or its I/O
/// polling.
pub(crate) async fn accept(listener: Listener, take: impl AsyncFn(Accepted, SocketAddr)) {
    let mut backoff = Backoff::new(ACCEPT_BACKOFF_MIN, ACCEPT_BACKOFF_MAX);
    let mut began = now();
    loop {
        if now() - began >= ACCEPTING_MAX {
            yield_now().await;
            began = now();
        }
        match listener.accept().await {
            Ok(accepted) => {
                backoff.reset();
                match accepted.peer_addr() {
                    Ok(peer) => take(accepted, peer).await,
                    Err(error) => {
                        tracing::debug!(%error, "connection closed during accept");
                    }
                }
            }
            Err(error) => {
                let pause = backoff.next_delay();
                tracing::warn!(%error, backoff = ?pause, "accept failed; retrying");
                sleep(pause).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use std::cell::Cell;
    use std::rc::Rc;

    use tailwater_shards::sim::{Simulation, work_for};
    use tailwater_shards::{Stream, spawn};

    use super::*;

    #[test]
    fn connection_flood_does_not_starve_other_tasks() {
        const FLOOD: u32 = 64;
        let addr = SocketAddr::from(([10, 0, 0, 1], 9092));
        let mut simulation = Simulation::new(1);
        let polls = Rc::new(Cell::new(0));
        let counts = Rc::clone(&polls);
        simulation.boot(1, move |_| {
            let counts = Rc::clone(&counts);
            let taken = Rc::new(Cell::new(0));
            async move {
                let listener = Listener::bind(addr).unwrap();
                // Wait until all clients have connected.
                sleep(Duration::from_secs(5)).await;
                let counted = Rc::clone(&taken);
                spawn("other", async move {
                    while counted.get() < FLOOD {
                        counts.set(counts.get() + 1);
                        yield_now().await;
                    }
                })
                .detach();
                accept(listener, async |accepted, _| {
                    work_for(Duration::from_micros(10));
                    taken.set(taken.get() + 1);
                    drop(accepted);
                })
                .await;
            }
        });
        simulation.run_for(Duration::from_millis(1));
        let flood = simulation.spawn("flood", async move {
            let mut all = Vec::new();
            for _ in 0..FLOOD {
                all.push(Stream::connect(addr).await.unwrap());
            }
            sleep(Duration::from_secs(10)).await;
        });
        simulation.run_until_done(&flood);
        assert!(polls.get() >= 20, "{} polls", polls.get());
    }
}
