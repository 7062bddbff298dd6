//! One shard's queues for a device's budgets.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use super::IoClass;
use super::cold_reads::ColdReadQueue;
use super::cost::{Cost, IoResource, PerResource};
use super::device::IoDevice;
use super::rate_budget::Reservation;
use crate::ShardId;
use crate::sync::Semaphore;
use crate::time::{Instant, now, sleep, sleep_until};

/// The shortest sleep. WAL writes keep postponing a reservation, which would otherwise wake its shard ever more often.
const SLEEP_MIN: Duration = Duration::from_micros(100);

/// One shard's access to a device.
pub(super) struct DeviceQueue {
    pub(super) device: Arc<IoDevice>,
    pub(super) shard: ShardId,
    pub(super) cold_reads: ColdReadQueue,
    /// One permit per reservation that a class may hold. Reservations are served in order, so these are weights.
    reservations: [Semaphore; IoClass::ALL.len()],
    /// The start and the size of the reservation for the next WAL write.
    next_wal_write: Cell<Option<(Instant, Cost)>>,
}

/// Reservations that are returned if their operation is cancelled while it waits.
struct Pending<'a> {
    device: &'a IoDevice,
    reservations: PerResource<Option<Reservation>>,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        for resource in IoResource::ALL {
            if let Some(reservation) = self.reservations[resource] {
                self.device.budgets[resource].cancel(reservation);
            }
        }
    }
}

impl DeviceQueue {
    pub(super) fn new(device: Arc<IoDevice>, shard: ShardId) -> Self {
        Self {
            cold_reads: ColdReadQueue::new(Arc::clone(&device.cold_reads)),
            device,
            shard,
            reservations: IoClass::ALL.map(|class| Semaphore::new(class.weight())),
            next_wal_write: Cell::new(None),
        }
    }

    /// Returns the longer of the waits for both resources, which `nanos` computes from the current time.
    fn longest_wait(&self, nanos: impl Fn(IoResource, i64) -> i64) -> Duration {
        let now = now().as_nanos().cast_signed();
        let mut longest = 0;
        for resource in IoResource::ALL {
            let wait = nanos(resource, now);
            if wait > 0 {
                self.device.record_wait(self.shard, resource);
            }
            longest = longest.max(wait);
        }
        Duration::from_nanos(longest.cast_unsigned())
    }

    fn reserve_for_wal(&self, cost: Cost) -> Instant {
        now() + self.longest_wait(|of, now| self.device.budgets[of].reserve_for_wal(cost[of], now))
    }

    /// Reserves the next WAL write, unless it is reserved already. Returns its start and the size of the reservation.
    pub(super) fn reserve_wal_write(&self, cost: Cost) -> (Instant, Cost) {
        let reserved = self
            .next_wal_write
            .get()
            .unwrap_or_else(|| (self.reserve_for_wal(cost), cost));
        self.next_wal_write.set(Some(reserved));
        reserved
    }

    /// Waits until the device's budgets allow an operation, and takes its cost from them.
    pub(super) async fn acquire(&self, class: IoClass, cost: Cost) {
        match class {
            _ if cost == Cost::default() => {}
            IoClass::Wal => self.acquire_for_wal(cost).await,
            _ => self.acquire_behind_wal(class, cost).await,
        }
    }

    async fn acquire_for_wal(&self, cost: Cost) {
        let (start, reserved) = self.reserve_wal_write(cost);
        self.next_wal_write.set(None);
        // What the batch has gained since its reservation delays later writes instead.
        self.reserve_for_wal(Cost::from_fn(|of| cost[of].saturating_sub(reserved[of])));
        if start > now() {
            sleep_until(start).await;
        }
        for resource in IoResource::ALL {
            self.device.budgets[resource].start_wal_write(cost[resource]);
        }
    }

    async fn acquire_behind_wal(&self, class: IoClass, cost: Cost) {
        let _permit = self.reservations[class.index()].acquire(1).await;
        let budgets = &self.device.budgets;
        let at = now().as_nanos().cast_signed();
        let reservations = PerResource::from_fn(|of| budgets[of].reserve(cost[of], at));
        let mut pending = Pending {
            device: &self.device,
            reservations,
        };
        loop {
            let wait = self.longest_wait(|of, now| {
                reservations[of].map_or(0, |reserved| budgets[of].wait_of(reserved, now))
            });
            if wait.is_zero() {
                break;
            }
            sleep(wait.max(SLEEP_MIN)).await;
        }
        pending.reservations = PerResource::default();
    }
}
