//! A running transform, or the steps of a running pipeline, as the job runtime sees it.
//!
//! The processor restores its modules and its log from the state topic, and compiles the programs.
//! It then takes the outcomes of its records from a [`Lookahead`], and adds their results to the
//! job's next transaction.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tailwater_analytics_api::{JobOutput, JobSpec, JobStatus, TransformSpec};
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, JobError, Outputs, PolledChunk, Processed, Processor, ProcessorContext,
    RequestHandler,
};
use tailwater_service::lock;
use tailwater_source::{is_marker, skipped_marker_warning};

use crate::batch::{Outcome, Results};
use crate::chain::{Chain, LoadedChain};
use crate::error::Fault;
use crate::log::Log;
use crate::lookahead::Lookahead;
use crate::program::{Environment, LoadedProgram};
use crate::stored_modules::StoredModules;
use crate::wasm;

pub(crate) fn settings(spec: &JobSpec) -> &TransformSpec {
    let JobOutput::Transform(transform) = &spec.output else {
        unreachable!("jobs are selected by their kind")
    };
    transform
}

/// Creates the processor of a transform's worker. It loads its program once it has been restored.
///
/// # Errors
/// It never fails, but has the signature that all kinds of processor share.
pub fn open(context: &ProcessorContext) -> Result<Box<dyn Processor>, JobError> {
    let spec = settings(&context.setup.spec);
    Ok(open_chain(
        context,
        vec![spec.clone()],
        spec.outputs.clone(),
    ))
}

/// Creates a processor in which each of `steps` gets the results of the one before. All have
/// `topics` as their outputs.
///
/// A call of [`Processor::process`] stops before a capture's marker. A caller that never calls
/// [`Processor::prefetch`] may pass any records, and each call then processes one.
#[must_use]
pub fn open_chain(
    context: &ProcessorContext,
    steps: Vec<TransformSpec>,
    topics: Vec<String>,
) -> Box<dyn Processor> {
    let setup = &context.setup;
    let log = Arc::new(Mutex::new(Log::new()));
    let shared_log = Arc::clone(&log);
    let environment = Environment {
        input: setup.spec.topic.clone(),
        registry: context.registry.clone(),
        cache_directory: Some(setup.state_file.clone()),
        log: Arc::new(move |line| lock(&shared_log).write(line)),
        signal_progress: Arc::new(context.progress_signal()),
    };

    let digests = steps.iter().filter_map(|step| step.wasm.clone());
    Box::new(Transform {
        modules: StoredModules::new(digests.collect()),
        steps,
        topics,
        is_pipeline: setup.spec.pipeline().is_some(),
        threads_max: setup.threads_max(),
        environment,
        log,
        running: None,
        warning: None,
    })
}

struct Transform {
    steps: Vec<TransformSpec>,
    topics: Vec<String>,
    is_pipeline: bool,
    threads_max: usize,
    environment: Environment,
    /// It is empty once the processor has started.
    modules: StoredModules,
    log: Arc<Mutex<Log>>,
    /// It is `None` until the processor has started.
    running: Option<RunningChain>,
    /// The warning about a skipped marker, until the next flush.
    warning: Option<String>,
}

/// The programs of a processor that has started, and the outcomes that they have computed.
struct RunningChain {
    /// The programs of the job's main thread.
    chain: Chain,
    lookahead: Lookahead,
    /// Whether the records come from polls that the lookahead has seen.
    is_prefetching: bool,
    /// The outcomes of the next records.
    ready: VecDeque<Outcome>,
}

impl RunningChain {
    /// Makes sure that the outcome of `record` is the first that is ready.
    fn compute(&mut self, input: &InputPartition, record: &Record) {
        if self.ready.is_empty() {
            let batch = if self.is_prefetching {
                self.lookahead.next_batch(input, &mut self.chain)
            } else {
                self.chain.apply(input, &mut [record.clone()].into())
            };
            self.ready = batch.outcomes.into();
        }
    }
}

/// Returns the results of an outcome, unless its topic would reject any of them.
fn check(outcome: Outcome, topics: &[String], outputs: &Outputs) -> Result<Results, Fault> {
    let results = outcome.results?;
    for result in &results.records {
        let checked = outputs.check(&topics[result.output], &result.record);
        checked.map_err(|error| Fault::Record(error.to_string()))?;
    }
    Ok(results)
}

impl Processor for Transform {
    fn restore(&mut self, record: &Record) -> Result<(), JobError> {
        let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
        lock(&self.log).restore(&key);
        self.modules.restore(&key, record);
        Ok(())
    }

    fn start(&mut self, outputs: &mut Outputs) -> Result<Option<RequestHandler>, JobError> {
        let modules = std::mem::take(&mut self.modules);
        if let Some(directory) = &self.environment.cache_directory {
            wasm::retain_cached(directory, modules.current_digests());
        }

        let mut programs = Vec::new();
        for step in &self.steps {
            let module = match &step.wasm {
                Some(digest) => modules.assemble(digest)?,
                None => Vec::new(),
            };
            programs.push(LoadedProgram::load(step, &module, &self.environment)?);
        }
        modules.delete_outdated(outputs);

        let loaded = Arc::new(LoadedChain {
            programs,
            names_steps: self.is_pipeline,
            signal_progress: Arc::clone(&self.environment.signal_progress),
        });
        let mut chain = Chain::new(Arc::clone(&loaded));
        chain.start()?;

        self.running = Some(RunningChain {
            chain,
            lookahead: Lookahead::new(loaded, self.threads_max),
            is_prefetching: false,
            ready: VecDeque::new(),
        });
        Ok(None)
    }

    fn prefetch(&mut self, chunks: &[PolledChunk]) {
        let running = self.running.as_mut().expect("the processor has started");
        running.is_prefetching = true;
        running.ready.clear();
        running.lookahead.begin_poll(chunks);
    }

    fn process(
        &mut self,
        input: &InputPartition,
        records: &[Record],
        outputs: &mut Outputs,
    ) -> Result<Processed, JobError> {
        // Skip a capture's marker. It describes the input's table, and a program's results need not
        // have the same keys or columns.
        let first = &records[0];
        if is_marker(first) {
            self.warning = skipped_marker_warning(&input.topic, first).or(self.warning.take());
            return Ok(Processed::Records(1));
        }

        let running = self.running.as_mut().expect("the processor has started");
        running.compute(input, first);

        let mut count = 0;
        for record in records.iter().take_while(|record| !is_marker(record)) {
            let Some(outcome) = running.ready.pop_front() else {
                break;
            };
            let offset = outcome.offset;
            assert_eq!(
                offset, record.offset,
                "records follow the order of their poll"
            );

            match check(outcome, &self.topics, outputs) {
                Ok(results) => {
                    for result in results.records {
                        outputs.push(&self.topics[result.output], input.partition, result.record);
                    }
                    count += 1;
                }
                // Keep the fault for the next call, in which its record is the first.
                Err(fault) if count > 0 => {
                    let results = Err(fault);
                    running.ready.push_front(Outcome { offset, results });
                    break;
                }
                Err(Fault::Record(reason)) => return Ok(Processed::Rejected(reason)),
                Err(Fault::Job(error)) => return Err(*error),
            }
        }
        Ok(Processed::Records(count))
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
        lock(&self.log).flush(outputs);
        Ok(())
    }
}
