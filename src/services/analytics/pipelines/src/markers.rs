//! Passes the markers of a captured table to a pipeline's output, if the output can apply them.
//!
//! A *marker* is a record that says that the table was read again (a *reload*), or that its columns
//! have changed. It never goes through the pipeline's *steps*, its jq programs or WebAssembly
//! modules. A marker that cannot be passed on is skipped, with a warning if the output can differ
//! from the table because of that.

use tailwater_analytics_api::{JobSpec, JobStatus, Marker, PipelineOutput};
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, Outputs, PolledChunk, Processed, Processor, RequestHandler,
};
use tailwater_source::{is_marker, marker_of, skipped_marker_warning};

use crate::Result;
use crate::derived::{self, settings};

/// The markers that an output gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PassedMarkers {
    None,
    Reloads,
    All,
}

impl PassedMarkers {
    pub(crate) fn of(spec: &JobSpec) -> Self {
        let pipeline = settings(spec);

        // A reload replaces all rows of the output, so they must all come from one table.
        let has_one_table = match spec.capture() {
            Some(capture) => capture.tables.len() == 1 && !capture.has_table_patterns(),
            None => !spec.topic.contains(','),
        };
        if !has_one_table {
            return Self::None;
        }

        let has_steps = !pipeline.steps.is_empty();
        match &pipeline.output {
            PipelineOutput::Topic(_) if !has_steps => Self::All,
            output if !output.is_keyed() => Self::None,
            PipelineOutput::Lake(_) if !has_steps => Self::All,
            // These steps may keep deleted rows on purpose.
            _ if has_steps && pipeline.allow_stale_rows => Self::None,
            // Steps can give the output other columns than the source has, and the columns of a
            // PostgreSQL table are up to its owner.
            _ => Self::Reloads,
        }
    }

    fn includes(self, marker: &Marker) -> bool {
        match marker {
            Marker::ReloadStart | Marker::ReloadEnd => self != Self::None,
            Marker::Columns(_) => self == Self::All,
        }
    }
}

/// A pipeline's steps, with a bypass for markers.
pub(crate) struct MarkerBypass {
    /// The steps, which stop before a marker.
    chain: Box<dyn Processor>,
    /// The topic for the results.
    topic: String,
    passed: PassedMarkers,
    is_database: bool,
    warning: Option<String>,
}

impl MarkerBypass {
    pub(crate) fn new(spec: &JobSpec, chain: Box<dyn Processor>, topic: &str) -> Self {
        Self {
            chain,
            topic: topic.to_owned(),
            passed: PassedMarkers::of(spec),
            is_database: spec.capture().is_some(),
            warning: None,
        }
    }
}

impl Processor for MarkerBypass {
    fn needs_tombstones(&self, topic: &str) -> bool {
        self.chain.needs_tombstones(topic)
    }

    fn restore(&mut self, record: &Record) -> Result<()> {
        self.chain.restore(record)
    }

    fn start(&mut self, outputs: &mut Outputs) -> Result<Option<RequestHandler>> {
        self.chain.start(outputs)
    }

    fn prefetch(&mut self, chunks: &[PolledChunk]) {
        self.chain.prefetch(chunks);
    }

    fn process(
        &mut self,
        input: &InputPartition,
        records: &[Record],
        outputs: &mut Outputs,
    ) -> Result<Processed> {
        let record = &records[0];
        if !is_marker(record) {
            return self.chain.process(input, records, outputs);
        }

        // Like a TRUNCATE, a marker needs a topic with one partition that is not compacted.
        let is_wanted =
            matches!(marker_of(record), Ok(Some(marker)) if self.passed.includes(&marker));
        if is_wanted
            && outputs.check_truncate(&self.topic, true).is_ok()
            && outputs.check(&self.topic, record).is_ok()
        {
            outputs.push_marker(&self.topic, record.clone());
        } else if let Some(warning) = skipped_marker_warning(&input.topic, record) {
            self.warning = Some(if self.is_database {
                derived::reword(&warning)
            } else {
                warning
            });
        }
        Ok(Processed::Records(1))
    }

    fn flush(
        &mut self,
        inputs: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<()> {
        if let Some(warning) = self.warning.take() {
            status.warning = Some(warning);
        }
        self.chain.flush(inputs, outputs, status)
    }
}
