//! Synchronization primitives for the tasks of one shard. All are `!Send` and independent of the
//! engine.

mod budget;
mod notify;
mod semaphore;
#[cfg(test)]
mod tests;

pub use budget::Budget;
pub use notify::{Notified, Notify};
pub use semaphore::{Permit, Semaphore};
