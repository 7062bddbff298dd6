//! Runs an instance of a module on a thread of its own.
//!
//! In Redpanda's ABI the guest has the main loop: `_start` never returns, and calls
//! `read_batch_header` whenever it wants records. The instance therefore needs its own stack, on
//! which it blocks in that call. Its owner hands it records, and waits until it hands them back:
//!
//! ```text
//! owner                          guest's thread
//!   |                              _start, read_batch_header
//!   |<------- Report --------------|
//!   |-------- Work --------------->|  one record, read_batch_header, one record, ...
//!   |<------- Report --------------|  when the batch is full, or the guest has stopped
//! ```
//!
//! The guest gets one record from each `read_batch_header`, so all that it writes until its next
//! such call belongs to that record.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;

use tailwater_client::Record;
use tailwater_jobs::JobError;
use wasmtime::{Engine, Store, UpdateDeadline};

use super::WasmModule;
use super::host::{Host, Stop};
use super::limits::{EPOCH_INTERVAL, STACK_BYTES_MAX};
use crate::batch::{Batch, Outcome};
use crate::error::{Fault, LoadError};

/// The stack for host functions, in addition to the guest's own.
const HOST_STACK_BYTES: usize = 2 << 20;

/// The records that a guest may take, and the batch for their outcomes.
struct Work {
    records: VecDeque<Record>,
    batch: Batch,
}

impl Default for Work {
    fn default() -> Self {
        Self {
            records: VecDeque::new(),
            batch: Batch::new(0),
        }
    }
}

/// The message with which a guest's thread hands its work back.
enum Report {
    /// The guest waits for more.
    Waiting(Work),
    /// The guest has stopped, and the batch ends with the fault.
    Stopped(Work),
    /// The guest has stopped before it asked for its first record.
    FailedToStart(Fault),
}

/// The owner's handle of a guest that waits for records. Dropping it ends the guest's thread.
pub(super) struct Instance {
    engine: Engine,
    work: Sender<Work>,
    reports: Receiver<Report>,
}

impl Instance {
    /// Creates an instance, and runs it until it asks for its first record.
    pub(super) fn start(module: &Arc<WasmModule>) -> Result<Self, Fault> {
        let (work_sender, work_receiver) = mpsc::channel();
        let (report_sender, report_receiver) = mpsc::channel();
        let feed = RecordFeed {
            next_work: work_receiver,
            reports: report_sender,
            work: Work::default(),
        };
        let host = Host::new(Arc::clone(module), feed);
        thread::Builder::new()
            .name("wasm-guest".to_owned())
            .stack_size(STACK_BYTES_MAX + HOST_STACK_BYTES)
            .spawn(move || run_guest(host))
            .map_err(|error| JobError::from(LoadError::Thread(error)))?;

        let instance = Self {
            engine: module.linked.module().engine().clone(),
            work: work_sender,
            reports: report_receiver,
        };
        match instance.wait() {
            Report::FailedToStart(fault) => Err(fault),
            Report::Waiting(_) | Report::Stopped(_) => Ok(instance),
        }
    }

    /// Lets the guest take `records` until `batch` is full. Returns the instance unless it has
    /// stopped.
    pub(super) fn process(self, records: &mut VecDeque<Record>, batch: &mut Batch) -> Option<Self> {
        let mut work = Work::default();
        std::mem::swap(records, &mut work.records);
        std::mem::swap(batch, &mut work.batch);
        self.work.send(work).expect("the guest is waiting");

        let report = self.wait();
        let is_waiting = matches!(report, Report::Waiting(_));
        let (Report::Waiting(work) | Report::Stopped(work)) = report else {
            unreachable!("the guest has started")
        };
        *records = work.records;
        *batch = work.batch;
        is_waiting.then_some(self)
    }

    /// Waits for the guest's report, and meanwhile has it check its CPU time.
    fn wait(&self) -> Report {
        loop {
            match self.reports.recv_timeout(EPOCH_INTERVAL) {
                Ok(report) => return report,
                Err(RecvTimeoutError::Timeout) => self.engine.increment_epoch(),
                Err(RecvTimeoutError::Disconnected) => panic!("a guest's thread has panicked"),
            }
        }
    }
}

/// The guest's end of the exchange with its owner.
pub(super) struct RecordFeed {
    next_work: Receiver<Work>,
    reports: Sender<Report>,
    work: Work,
}

impl RecordFeed {
    /// Adds the outcome of the record that the guest has taken last.
    pub(super) fn finish(&mut self, outcome: Outcome) {
        self.work.batch.push(outcome);
    }

    /// Returns the next record. If the current work is done, it first hands that back and blocks
    /// until there is more.
    pub(super) fn next(&mut self) -> Result<Record, Stop> {
        loop {
            if !self.work.batch.is_full()
                && let Some(record) = self.work.records.pop_front()
            {
                return Ok(record);
            }

            let done = Report::Waiting(std::mem::take(&mut self.work));
            self.reports.send(done).map_err(|_| Stop::Dropped)?;
            self.work = self.next_work.recv().map_err(|_| Stop::Dropped)?;
        }
    }
}

/// Runs a guest until it stops, and reports why.
fn run_guest(host: Host) {
    let module = Arc::clone(&host.module);
    let mut store = Store::new(module.linked.module().engine(), host);
    store.limiter(|host| &mut host.growth_limits);
    store.set_epoch_deadline(1);
    store.epoch_deadline_callback(|mut state| {
        state.data_mut().usage.check_cpu_time()?;
        Ok(UpdateDeadline::Continue(1))
    });

    let error = match call_start(&mut store, &module) {
        Ok(()) => Stop::Returned.into(),
        Err(error) => error,
    };

    // Free the instance's memory before the owner can start the next one.
    let mut host = store.into_data();
    let fault = host.explain(error);
    let report = match host.current {
        Some(current) => {
            host.feed.finish(Outcome {
                offset: current.record.offset,
                results: Err(fault),
            });
            Report::Stopped(host.feed.work)
        }
        None => Report::FailedToStart(fault),
    };

    // This fails if the owner has dropped the instance.
    let _ = host.feed.reports.send(report);
}

fn call_start(store: &mut Store<Host>, module: &WasmModule) -> wasmtime::Result<()> {
    let instance = module.linked.instantiate(&mut *store)?;
    store.data_mut().memory = instance.get_memory(&mut *store, "memory");

    let start = instance.get_typed_func::<(), ()>(&mut *store, "_start")?;
    start.call(store, ())
}
