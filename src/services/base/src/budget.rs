//! Two tools with which services limit what one user can hold.
//!
//! A [`Budget`] is a pair of semaphores, one for the total and one for the user's share. A caller
//! waits when either is used up, whereas a `Quota` rejects at once. [`with_permit`] ties any permit
//! to a response's bytes, so that the memory stays counted until the response has been sent.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::lock;

/// Returns a buffer that holds `permit` until its last slice is dropped, also in a socket's write
/// queue.
pub fn with_permit(bytes: Vec<u8>, permit: impl Send + 'static) -> Bytes {
    struct Owner<P> {
        bytes: Vec<u8>,
        _permit: P,
    }

    impl<P> AsRef<[u8]> for Owner<P> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Owner {
        bytes,
        _permit: permit,
    })
}

/// A semaphore of which one user can hold only a share, so that one user cannot make all others
/// wait.
pub struct Budget {
    total: Arc<Semaphore>,
    user_max: usize,
    users: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl Budget {
    /// Creates a budget of `total_max` units, which must be below 2^32. A user's share is half.
    #[must_use]
    pub fn new(total_max: usize) -> Self {
        Self::with_share(total_max, total_max / 2)
    }

    /// Creates a budget of `total_max` units, of which one user can hold `user_max`.
    #[must_use]
    pub fn with_share(total_max: usize, user_max: usize) -> Self {
        Self {
            total: Arc::new(Semaphore::new(total_max)),
            user_max,
            users: Mutex::default(),
        }
    }

    /// Waits for `units`, or for a user's whole share if that is less.
    pub async fn acquire(&self, user: &str, units: usize) -> [OwnedSemaphorePermit; 2] {
        let units = u32::try_from(units.min(self.user_max)).expect("a budget is below 4 GiB");
        let of_user = self.share_of(user).acquire_many_owned(units).await;
        let of_total = Arc::clone(&self.total).acquire_many_owned(units).await;
        [of_user, of_total].map(|permit| permit.expect("the semaphores are never closed"))
    }

    /// Returns the semaphore for a user's share. It exists only while the user holds or awaits a
    /// permit.
    fn share_of(&self, user: &str) -> Arc<Semaphore> {
        let mut users = lock(&self.users);
        if let Some(share) = users.get(user).and_then(Weak::upgrade) {
            return share;
        }

        users.retain(|_, share| share.strong_count() > 0);
        let share = Arc::new(Semaphore::new(self.user_max));
        users.insert(user.to_owned(), Arc::downgrade(&share));
        share
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn one_user_cannot_use_up_the_budget() {
        let budget = Budget::new(10);
        let acquire = |user, units| budget.acquire(user, units).now_or_never();
        let greedy = acquire("greedy", 99).expect("the budget is unused");
        assert!(acquire("greedy", 1).is_none());
        let other = acquire("other", 5).expect("half is left");
        assert!(acquire("third", 1).is_none());
        drop((greedy, other));
        assert!(acquire("greedy", 5).is_some());
        assert_eq!(lock(&budget.users).len(), 1);
    }

    #[test]
    fn slice_of_a_buffer_holds_its_permit() {
        let permit = Arc::new(());
        let slice = with_permit(vec![1, 2], Arc::clone(&permit)).slice(1..);
        assert_eq!(Arc::strong_count(&permit), 2);
        drop(slice);
        assert_eq!(Arc::strong_count(&permit), 1);
    }
}
