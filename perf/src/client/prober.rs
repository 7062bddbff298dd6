//! The failover client, which measures how long a broker failure interrupts acks=all producers.
//!
//! A benchmark starts a [`Prober`], injects a fault, and calls [`Prober::check`] to learn when
//! every partition accepts writes again. For each broker, one thread polls the metadata and others
//! produce to the partitions that the broker leads. The client adds as little delay as possible, so
//! that a result describes the cluster rather than the client.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::bail;
use bytes::Bytes;
use kafka_protocol::ResponseError;
use tailwater_client::code_name;
use tailwater_record::{BatchBuilder, NewRecord};

use super::probe_state::{ProbeState, RETRY_NS};
use super::requests::{BrokerClient, PartitionResult};
use crate::clock::{now_ns, unix_ms};

/// Produce connections per broker. The second serves new leaderships while the first waits for a
/// failed follower.
const CONNECTIONS: usize = 2;
const METADATA_INTERVAL: Duration = Duration::from_millis(10);
const RETRY: Duration = Duration::from_nanos(RETRY_NS);
/// The longest time that a check may take. Kafka needs up to 45 s to remove a follower from the
/// ISR.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The state that the prober shares with its threads.
struct Shared {
    topic: String,
    state: Mutex<ProbeState>,
    changed: Condvar,
    is_stopped: AtomicBool,
}

/// Threads that write small acks=all records to all partitions of a topic. Each has its own
/// connection, so a silent broker delays no other. They are not joined, because one may still be
/// waiting for such a broker.
pub(crate) struct Prober(Arc<Shared>);

impl Prober {
    /// Connects to `brokers`, whose IDs count from 1, and returns once every partition has
    /// acknowledged a record.
    pub(crate) fn start(
        brokers: &[SocketAddr],
        topic: &str,
        partitions: usize,
    ) -> anyhow::Result<Self> {
        let prober = Self(Arc::new(Shared {
            topic: topic.to_owned(),
            state: Mutex::new(ProbeState::new(partitions)),
            changed: Condvar::new(),
            is_stopped: AtomicBool::new(false),
        }));
        for (id, &addr) in (1..).zip(brokers) {
            for _ in 0..CONNECTIONS {
                let shared = Arc::clone(&prober.0);
                std::thread::spawn(move || shared.produce(id, addr));
            }

            let shared = Arc::clone(&prober.0);
            std::thread::spawn(move || shared.refresh_metadata(addr));
        }

        prober.check()?;
        Ok(prober)
    }

    /// Waits until every partition has acknowledged a record sent after this call, and returns when
    /// the last did.
    pub(crate) fn check(&self) -> anyhow::Result<u64> {
        let began = Instant::now();
        let mut state = self.0.state();
        state.begin_check(now_ns());
        self.0.changed.notify_all();

        while began.elapsed() < CHECK_TIMEOUT {
            if let Some(confirmed_ns) = state.confirmed_ns() {
                return Ok(confirmed_ns);
            }
            state = self.0.wait(state, METADATA_INTERVAL);
        }

        let pending = state.pending().into_iter().map(|(cause, count)| {
            let leader = cause.leader;
            let outcome = cause.error_code.map_or("no response".to_owned(), code_name);
            format!("{count} partitions with leader {leader}: {outcome}")
        });
        bail!(
            "no acknowledgement within {CHECK_TIMEOUT:?} ({})",
            pending.collect::<Vec<_>>().join("; ")
        )
    }

    /// Writes to all partitions continuously during `fault`, and returns the longest time that any
    /// went without an acknowledgement, in nanoseconds.
    pub(crate) fn longest_stall_ns(
        self,
        fault: impl FnOnce(&Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<u64> {
        self.0.state().begin_continuous(now_ns());
        self.check()?;
        fault(&self)?;
        // This ends any stall that is still in progress.
        self.check()?;
        Ok(self.0.state().longest_gap_ns())
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, ProbeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'a>(
        &self,
        state: MutexGuard<'a, ProbeState>,
        at_most: Duration,
    ) -> MutexGuard<'a, ProbeState> {
        let waited = self.changed.wait_timeout(state, at_most);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Writes to the partitions that `broker` leads, until the prober is dropped.
    fn produce(&self, broker: i32, addr: SocketAddr) {
        let mut client = BrokerClient::new(addr);
        let record = NewRecord {
            timestamp: unix_ms(),
            value: Some(&[0; 100]),
            ..NewRecord::default()
        };
        let batch = Bytes::from(BatchBuilder::new().record(record).build().to_vec());

        while !self.is_stopped.load(Ordering::Relaxed) {
            let mut state = self.state();
            let sent_ns = now_ns();
            let partitions = state.poll_request(broker, sent_ns);
            if partitions.is_empty() {
                drop(self.wait(state, RETRY));
                continue;
            }
            drop(state);

            let results = client.produce(&self.topic, &partitions, &batch);
            let span_ns = sent_ns..now_ns();

            // A failed request counts as a network error of all its partitions.
            let results = results.unwrap_or_else(|_| {
                let error_code = ResponseError::NetworkException.code();
                let failed = |&index| PartitionResult { index, error_code };
                partitions.iter().map(failed).collect()
            });

            let mut state = self.state();
            for PartitionResult { index, error_code } in results {
                state.handle_response(broker, index, error_code, &span_ns);
            }
        }
    }

    /// Polls one broker for the partitions' leaders, until the prober is dropped.
    fn refresh_metadata(&self, addr: SocketAddr) {
        let mut client = BrokerClient::new(addr);
        while !self.is_stopped.load(Ordering::Relaxed) {
            let is_active = self.state().is_active();
            if is_active && let Ok(partitions) = client.partitions(&self.topic) {
                let mut state = self.state();
                for partition in partitions {
                    state.handle_leader(
                        partition.partition_index,
                        partition.leader_epoch,
                        partition.leader_id.0,
                    );
                }
                self.changed.notify_all();
            }
            std::thread::sleep(METADATA_INTERVAL);
        }
    }
}
