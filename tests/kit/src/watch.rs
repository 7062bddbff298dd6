//! Tracks a broker's peak resident memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::{Broker, resident_bytes_of};

/// A background thread that samples a broker's resident memory and keeps the peak.
pub struct PeakMemoryMonitor {
    stop: Arc<AtomicBool>,
    peak: Arc<AtomicU64>,
}

impl PeakMemoryMonitor {
    pub fn new(broker: &Broker) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let peak = Arc::new(AtomicU64::new(0));
        let pid = broker.pid();
        let watched = Self {
            stop: Arc::clone(&stop),
            peak: Arc::clone(&peak),
        };
        thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                peak.fetch_max(resident_bytes_of(pid), Ordering::Relaxed);
                thread::park_timeout(Duration::from_millis(20));
            }
        });
        watched
    }

    pub fn peak(&self) -> u64 {
        self.peak.load(Ordering::Relaxed)
    }
}

impl Drop for PeakMemoryMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
