//! A running transform, or a pipeline's steps. The state topic has each module, in chunks under its
//! digest, and a ring of log lines.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tailwater_analytics_api::{
    JobOutput, JobSpec, JobStatus, LOG_KEY_PREFIX, TransformSpec, module_digest,
};
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, JobError, Outputs, Processed, Processor, ProcessorContext,
    RequestHandler,
};
use tailwater_source::{RegistryClient, is_marker, skipped_marker_warning};

use crate::program::{self, Fault, Program, Results};

const MODULE_KEY_PREFIX: &str = "module/";
const CHUNK_BYTES: usize = 512 << 10;
const LOG_LINES_KEPT: usize = 1000;
const LOG_LINES_PER_SECOND: usize = 100;

pub(crate) fn settings(spec: &JobSpec) -> &TransformSpec {
    let JobOutput::Transform(transform) = &spec.output else {
        unreachable!("jobs are selected by their kind")
    };
    transform
}

pub(crate) fn module_records(digest: &str, module: &Bytes) -> impl Iterator<Item = Record> {
    module
        .chunks(CHUNK_BYTES)
        .enumerate()
        .map(move |(index, chunk)| Record {
            timestamp: tailwater_client::now_ms(),
            ..Record::new(module.slice_ref(chunk))
                .with_key(format!("{MODULE_KEY_PREFIX}{digest}/{index:04}"))
        })
}

/// Creates the processor of a transform's worker. It loads its program once it has been restored.
pub fn open(context: &ProcessorContext) -> Result<Box<dyn Processor>, JobError> {
    let spec = settings(&context.setup.spec);
    Ok(open_chain(
        context,
        vec![spec.clone()],
        spec.outputs.clone(),
    ))
}

/// Creates a processor in which each of `steps` gets the results of the one before. All have
/// `topics` as their outputs, and each call processes one record.
#[must_use]
pub fn open_chain(
    context: &ProcessorContext,
    steps: Vec<TransformSpec>,
    topics: Vec<String>,
) -> Box<dyn Processor> {
    let log = Log {
        next: 0,
        second: Instant::now(),
        lines: 0,
    };
    Box::new(Transform {
        input: context.setup.spec.topic.clone(),
        is_pipeline: context.setup.spec.pipeline().is_some(),
        steps,
        topics,
        registry: context.registry.clone(),
        chunks: BTreeMap::new(),
        programs: Vec::new(),
        log,
        warning: None,
    })
}

struct Transform {
    input: String,
    is_pipeline: bool,
    steps: Vec<TransformSpec>,
    topics: Vec<String>,
    registry: Option<RegistryClient>,
    /// The offset of each stored chunk, and its bytes if it belongs to a current module.
    chunks: BTreeMap<String, (i64, Option<Bytes>)>,
    programs: Vec<Box<dyn Program>>,
    log: Log,
    /// The warning about a skipped marker, until the next flush.
    warning: Option<String>,
}

impl Transform {
    fn apply(
        &mut self,
        input: &InputPartition,
        record: &Record,
        outputs: &Outputs,
    ) -> Result<Vec<(usize, Record)>, Fault> {
        let in_step = |number: usize, fault| match fault {
            Fault::Record(reason) if self.is_pipeline => {
                Fault::Record(format!("step {number}: {reason}"))
            }
            other => other,
        };
        let mut records = match self.programs.first_mut() {
            Some(first) => {
                first
                    .apply(input, record)
                    .map_err(|error| in_step(1, error))?
                    .records
            }
            None => vec![(0, record.clone())],
        };
        for (number, program) in (1..).zip(&mut self.programs).skip(1) {
            let mut results = Results::default();
            for (_, result) in records {
                for (index, next) in program
                    .apply(
                        input,
                        &Record {
                            offset: record.offset,
                            ..result
                        },
                    )
                    .map_err(|error| in_step(number, error))?
                    .records
                {
                    results.push(&self.topics, Some(self.topics[index].as_bytes()), next)?;
                }
            }
            records = results.records;
        }
        records
            .iter()
            .try_for_each(|(index, record)| outputs.check(&self.topics[*index], record))
            .map_err(|error| error.to_string())?;
        Ok(records)
    }

    fn write_logs(&mut self, outputs: &mut Outputs) {
        for program in &mut self.programs {
            self.log.write(program.take_log(), outputs);
        }
    }
}

struct Log {
    /// The position in the ring.
    next: usize,
    /// The start of the current second, and the lines since then.
    second: Instant,
    lines: usize,
}

impl Log {
    fn write(&mut self, lines: Vec<String>, outputs: &mut Outputs) {
        for mut line in lines {
            if self.second.elapsed() >= Duration::from_secs(1) {
                self.second = Instant::now();
                self.lines = 0;
            }
            self.lines += 1;
            match self.lines {
                ..LOG_LINES_PER_SECOND => {}
                LOG_LINES_PER_SECOND => {
                    line = "(further lines in this second are dropped)".to_owned()
                }
                _ => continue,
            }
            outputs.push_state(
                format!("{LOG_KEY_PREFIX}{}", self.next).into(),
                Some(line.into()),
            );
            self.next = (self.next + 1) % LOG_LINES_KEPT;
        }
    }
}

impl Processor for Transform {
    fn restore(&mut self, record: &Record) -> Result<(), JobError> {
        let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
        if let Some(Ok(position)) = key.strip_prefix(LOG_KEY_PREFIX).map(str::parse::<u16>) {
            self.log.next = (usize::from(position) + 1) % LOG_LINES_KEPT;
        } else if record.value.is_none() {
            self.chunks.remove(&*key);
        } else if let Some(name) = key.strip_prefix(MODULE_KEY_PREFIX) {
            let is_current = self
                .steps
                .iter()
                .flat_map(|step| &step.wasm)
                .any(|digest| name.starts_with(digest));
            self.chunks.insert(
                key.into_owned(),
                (record.offset, record.value.clone().filter(|_| is_current)),
            );
        }
        Ok(())
    }

    fn start(&mut self, outputs: &mut Outputs) -> Result<Option<RequestHandler>, JobError> {
        let chunks = std::mem::take(&mut self.chunks);
        for step in &self.steps {
            let own = chunks.iter().filter(|(key, _)| {
                step.wasm
                    .as_ref()
                    .is_some_and(|digest| key.contains(digest))
            });
            let module =
                Vec::from_iter(own.filter_map(|(_, (_, bytes))| bytes.as_deref())).concat();
            if step
                .wasm
                .as_ref()
                .is_some_and(|digest| *digest != module_digest(&module))
            {
                return Err(JobError::Fatal(
                    "the state topic does not have the module; upload it again with `alter`"
                        .to_owned(),
                ));
            }
            self.programs.push(
                program::load(step, &self.input, &module, self.registry.clone())
                    .map_err(JobError::Fatal)?,
            );
        }
        // A later module may be an upgrade in progress.
        let first = chunks
            .values()
            .filter(|(_, bytes)| bytes.is_some())
            .map(|(offset, _)| *offset)
            .min();
        chunks
            .into_iter()
            .filter(|(_, (offset, _))| Some(*offset) < first)
            .for_each(|(key, _)| outputs.push_state(key.into(), None));
        self.programs
            .iter_mut()
            .try_for_each(|program| program.start())
            .map(|()| None)
    }

    fn process(
        &mut self,
        input: &InputPartition,
        records: &[Record],
        outputs: &mut Outputs,
    ) -> Result<Processed, JobError> {
        // Skip a capture's marker. It describes the input's table, and a program's results need not
        // have the same keys or columns.
        let record = &records[0];
        if is_marker(record) {
            self.warning = skipped_marker_warning(&input.topic, record).or(self.warning.take());
            return Ok(Processed::Records(1));
        }

        let results = self.apply(input, record, outputs);
        self.write_logs(outputs);
        match results {
            Ok(results) => results.into_iter().for_each(|(index, record)| {
                outputs.push(&self.topics[index], input.partition, record)
            }),
            Err(Fault::Record(reason)) => return Ok(Processed::Rejected(reason)),
            Err(Fault::Job(error)) => return Err(error),
        }
        Ok(Processed::Records(1))
    }

    fn flush(
        &mut self,
        _: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<(), JobError> {
        if let Some(warning) = self.warning.take() {
            status.warning = Some(warning);
        }
        self.write_logs(outputs);
        Ok(())
    }
}
