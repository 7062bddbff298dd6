//! Makes one shard's file operations wait until their device's rate limits allow them.
//!
//! A device has two [budgets](super::rate_budget), operations and bytes per second, which all
//! shards share. A *reservation* is an interval of a budget's time, and is *due* when that interval
//! begins. [`DeviceQueue::acquire`] reserves an operation's cost in both budgets, and sleeps until
//! both reservations are due.
//!
//! WAL writes have priority. A WAL write knows its start time at once. Any other operation must
//! check again after each sleep, because WAL writes postpone its reservations.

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

/// The shortest sleep. WAL writes keep postponing a reservation, which would otherwise wake its
/// shard ever more often.
const SLEEP_MIN: Duration = Duration::from_micros(100);

/// One shard's access to a device.
pub(super) struct DeviceQueue {
    pub(super) device: Arc<IoDevice>,
    pub(super) shard: ShardId,
    pub(super) cold_reads: ColdReadQueue,
    /// For each class, one permit per reservation that the class may hold at a time. Reservations
    /// are served in order, so the numbers of permits act as the classes' weights.
    reservations: [Semaphore; IoClass::ALL.len()],
    /// The reservation for the shard's next WAL write, if it has been made in advance.
    next_wal_write: Cell<Option<WalReservation>>,
}

/// The device time that is reserved for a WAL write.
#[derive(Clone, Copy)]
pub(super) struct WalReservation {
    /// The time at which the write may start.
    pub(super) start: Instant,
    cost: Cost,
}

/// A guard that cancels an operation's reservations if the operation is dropped while it waits.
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

    /// Returns the longer of the waits for the two resources, and records each resource that causes
    /// a wait. `wait_nanos` computes a resource's wait from the current time in nanoseconds.
    fn longest_wait(&self, wait_nanos: impl Fn(IoResource, i64) -> i64) -> Duration {
        let now = now().as_nanos().cast_signed();
        let mut longest = 0;
        for resource in IoResource::ALL {
            let wait = wait_nanos(resource, now);
            if wait > 0 {
                self.device.record_wait(self.shard, resource);
            }
            longest = longest.max(wait);
        }
        Duration::from_nanos(longest.cast_unsigned())
    }

    /// Reserves `cost` in the WAL's queues, and returns the time at which the reservation starts.
    fn reserve_for_wal(&self, cost: Cost) -> Instant {
        let budgets = &self.device.budgets;
        now()
            + self.longest_wait(|resource, now| {
                budgets[resource].reserve_for_wal(cost[resource], now)
            })
    }

    /// Returns the reservation for the next WAL write, and makes one of `cost` if there is none
    /// yet.
    pub(super) fn reserve_wal_write(&self, cost: Cost) -> WalReservation {
        if let Some(reservation) = self.next_wal_write.get() {
            return reservation;
        }

        let start = self.reserve_for_wal(cost);
        let reservation = WalReservation { start, cost };
        self.next_wal_write.set(Some(reservation));
        reservation
    }

    /// Waits until the device's budgets allow an operation, and takes its cost from them.
    pub(super) async fn acquire(&self, class: IoClass, cost: Cost) {
        // An operation without a cost, such as a sync of the WAL, need not wait.
        if cost == Cost::default() {
            return;
        }
        if class == IoClass::Wal {
            self.acquire_for_wal(cost).await;
        } else {
            self.acquire_behind_wal(class, cost).await;
        }
    }

    /// Waits for a WAL write's reservation, and then postpones all other operations by the write's
    /// cost.
    async fn acquire_for_wal(&self, cost: Cost) {
        // Use up the reservation that was made in advance, or else make one now.
        let reservation = self.reserve_wal_write(cost);
        self.next_wal_write.set(None);

        // The batch may have grown since its reservation. Reserve the difference too, but let it
        // delay later writes instead of this write.
        let growth =
            Cost::from_fn(|resource| cost[resource].saturating_sub(reservation.cost[resource]));
        self.reserve_for_wal(growth);

        if reservation.start > now() {
            sleep_until(reservation.start).await;
        }
        for resource in IoResource::ALL {
            self.device.budgets[resource].start_wal_write(cost[resource]);
        }
    }

    /// Waits until an operation other than a WAL write may start.
    async fn acquire_behind_wal(&self, class: IoClass, cost: Cost) {
        // Limit the reservations that this class holds at once, which gives the class its weight.
        let _permit = self.reservations[class.index()].acquire(1).await;

        let budgets = &self.device.budgets;
        let now_nanos = now().as_nanos().cast_signed();
        let reservations =
            PerResource::from_fn(|resource| budgets[resource].reserve(cost[resource], now_nanos));
        let mut pending = Pending {
            device: &self.device,
            reservations,
        };

        // Sleep until both reservations are due. WAL writes may postpone them during each sleep.
        loop {
            let wait = self.longest_wait(|resource, now| {
                reservations[resource]
                    .map_or(0, |reserved| budgets[resource].wait_of(reserved, now))
            });
            if wait.is_zero() {
                break;
            }
            sleep(wait.max(SLEEP_MIN)).await;
        }

        // The reservations are now in use, so the guard must not cancel them.
        pending.reservations = PerResource::default();
    }
}
