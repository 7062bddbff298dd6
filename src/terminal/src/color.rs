//! The process-wide switch behind `--no-color`.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_DISABLED: AtomicBool = AtomicBool::new(false);

/// Turns colours off for the rest of this process.
pub fn disable_color() {
    IS_DISABLED.store(true, Ordering::Relaxed);
}

/// Returns whether output to a terminal may have colours: neither [`disable_color`] nor `NO_COLOR`
/// forbids it.
pub fn is_color_allowed() -> bool {
    !IS_DISABLED.load(Ordering::Relaxed)
        && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}
