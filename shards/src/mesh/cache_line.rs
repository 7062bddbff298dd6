//! Cache line padding, to prevent false sharing.

use std::ops::Deref;

/// A value on its own cache lines. Aligned to 128 bytes, because current x86 cores prefetch lines
/// in pairs.
#[repr(align(128))]
pub(super) struct CacheLine<T>(pub(super) T);

impl<T> Deref for CacheLine<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}
