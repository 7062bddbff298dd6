//! Defers termination by a signal until a command has cleaned up, for example by committing its
//! offsets or deleting a temporary topic.
//!
//! A command calls [`Interrupt::catch`] first, and checks [`Interrupt::is_raised`] in its main
//! loop. After cleaning up, it calls [`Interrupt::terminate_if_raised`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::flag;

/// Records the first terminating signal. A second signal terminates the process immediately.
#[derive(Debug)]
pub(crate) struct Interrupt {
    /// The signal's number, or 0.
    signal: Arc<AtomicUsize>,
}

impl Interrupt {
    /// Installs the handlers for the rest of the process's life.
    pub(crate) fn catch() -> std::io::Result<Self> {
        Self::catch_signals(&[SIGINT, SIGTERM, SIGHUP, SIGQUIT])
    }

    /// Like [`Interrupt::catch`], but catches only SIGINT and SIGTERM, for a command that may run
    /// under `nohup`.
    pub(crate) fn catch_termination() -> std::io::Result<Self> {
        Self::catch_signals(&[SIGINT, SIGTERM])
    }

    fn catch_signals(numbers: &[i32]) -> std::io::Result<Self> {
        let signal = Arc::new(AtomicUsize::new(0));
        let is_raised = Arc::new(AtomicBool::new(false));
        for &number in numbers {
            // The handlers run in this order, so the first one terminates the process only if an
            // earlier signal has set `is_raised`. SIGHUP never does, because a closed terminal may
            // cause two SIGHUPs, from the kernel and from the shell.
            if number != SIGHUP {
                flag::register_conditional_default(number, Arc::clone(&is_raised))?;
            }
            flag::register(number, Arc::clone(&is_raised))?;
            flag::register_usize(number, Arc::clone(&signal), number as usize)?;
        }
        Ok(Self { signal })
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.signal.load(Ordering::SeqCst) != 0
    }

    /// Terminates the process by the signal that arrived, if any, so that the shell sees it.
    pub(crate) fn terminate_if_raised(&self) {
        let signal = self.signal.load(Ordering::SeqCst) as i32;
        if signal != 0 {
            // This fails only for an unknown signal.
            let _ = signal_hook::low_level::emulate_default_handler(signal);
        }
    }
}
