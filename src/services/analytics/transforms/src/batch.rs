//! What a program returns: the outcomes of some consecutive records.
//!
//! Records move between threads in batches, so that a handover costs little for each record. A
//! batch is limited in time as well as in size, because a job can commit or stop only between two
//! batches.

use std::time::{Duration, Instant};

use tailwater_client::{Header, Record};
use tailwater_jobs::Outputs;

use crate::error::Fault;

/// The memory for the results of one record.
const RESULT_BYTES_MAX: usize = 16 << 20;

/// A batch is full when it reaches any of these limits.
pub(crate) const BATCH_RECORDS_MAX: usize = 1024;
const BATCH_BYTES: usize = 1 << 20;
const BATCH_DURATION: Duration = Duration::from_millis(20);

/// A result of a program.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct OutputRecord {
    /// The index of the topic among the program's outputs.
    pub(crate) output: usize,
    pub(crate) record: Record,
}

/// The results of one record.
#[derive(Debug, Default)]
pub(crate) struct Results {
    pub(crate) records: Vec<OutputRecord>,
    bytes: usize,
}

impl Results {
    /// Adds a result, and fails if the results have become too large.
    pub(crate) fn push(&mut self, result: OutputRecord) -> Result<(), Fault> {
        self.bytes += Outputs::size_bytes(&result.record);
        self.bytes += size_of::<Header>() * result.record.headers.len();
        if self.bytes > RESULT_BYTES_MAX {
            let reason = format!("its results exceed {} MiB", RESULT_BYTES_MAX >> 20);
            return Err(Fault::Record(reason));
        }

        // Most records have one result, and a vector would otherwise start with room for four.
        if self.records.is_empty() {
            self.records.reserve_exact(1);
        }
        self.records.push(result);
        Ok(())
    }
}

/// Returns the index of the output that a result names. The first output is the default.
pub(crate) fn output_index(outputs: &[String], topic: Option<&[u8]>) -> Result<usize, Fault> {
    let Some(topic) = topic else {
        return Ok(0);
    };

    let index = outputs.iter().position(|name| name.as_bytes() == topic);
    index.ok_or_else(|| {
        let name = String::from_utf8_lossy(topic);
        Fault::Record(format!(
            "topic {name:.250} is not one of the transform's outputs"
        ))
    })
}

/// What has become of the input record at `offset`.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) offset: i64,
    pub(crate) results: Result<Results, Fault>,
}

/// The outcomes of consecutive records.
pub(crate) struct Batch {
    pub(crate) outcomes: Vec<Outcome>,
    /// An estimate of the memory that the outcomes take.
    pub(crate) bytes: usize,
    records_max: usize,
    started: Instant,
}

impl Batch {
    pub(crate) fn new(records_max: usize) -> Self {
        Self {
            outcomes: Vec::new(),
            bytes: 0,
            records_max,
            started: Instant::now(),
        }
    }

    pub(crate) fn push(&mut self, outcome: Outcome) {
        self.bytes += size_of::<Outcome>();
        self.bytes += match &outcome.results {
            Ok(results) => results.bytes,
            Err(Fault::Record(reason)) => reason.len(),
            Err(Fault::Job(_)) => 0,
        };
        self.outcomes.push(outcome);
    }

    /// Returns whether the program must return the batch. An empty batch is never full, and a fault
    /// ends a batch, because it can make further records pointless.
    pub(crate) fn is_full(&self) -> bool {
        let Some(last) = self.outcomes.last() else {
            return false;
        };
        last.results.is_err()
            || self.outcomes.len() >= self.records_max
            || self.bytes >= BATCH_BYTES
            || self.started.elapsed() >= BATCH_DURATION
    }
}
