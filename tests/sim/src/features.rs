//! The optional broker features that a history uses.

use crate::choices::Rng;

/// The optional features of a history. With the default, none, a seed's history is independent of
/// this type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features {
    /// Whether topics use tiered storage, with a faulty object store.
    pub is_tiered: bool,
    /// Whether files and objects are encrypted.
    pub is_encrypted: bool,
    /// Whether most tiered topics of a cluster history are diskless.
    pub is_diskless: bool,
    /// Whether the balancer of a cluster history moves replicas, and replaces those of dead nodes.
    pub is_balanced: bool,
}

impl Features {
    /// Chooses tiered storage for half of all seeds and, independently, encryption for a quarter
    /// and the balancer for a third.
    pub fn of_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ u64::from_be_bytes(*b"features"));
        Self {
            is_tiered: rng.one_in(2),
            is_encrypted: rng.one_in(4),
            is_diskless: false,
            is_balanced: rng.one_in(3),
        }
    }
}
