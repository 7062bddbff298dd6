//! Passes records through several programs, each of which gets the results of the one before.
//!
//! A transform's chain has one program, and a pipeline's has one for each of its steps, possibly
//! none. A fault in any step rejects the input record, with all its results.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tailwater_client::Record;
use tailwater_jobs::{InputPartition, JobError};

use crate::batch::{BATCH_RECORDS_MAX, Batch, Outcome, OutputRecord, Results};
use crate::error::Fault;
use crate::program::{LoadedProgram, Program};

/// The records in a batch of a chain with several steps. The later steps must finish all of them,
/// however large their results become.
const SEVERAL_STEPS_RECORDS_MAX: usize = 16;
/// The shortest time between two signals of progress.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(500);

/// The programs of a chain, from which each thread creates its own [`Chain`].
pub(crate) struct LoadedChain {
    pub(crate) programs: Vec<LoadedProgram>,
    /// Whether the reason for a rejection says in which step it happened.
    pub(crate) names_steps: bool,
    pub(crate) signal_progress: Arc<dyn Fn() + Send + Sync>,
}

/// The programs that one thread runs.
pub(crate) struct Chain {
    loaded: Arc<LoadedChain>,
    programs: Vec<Box<dyn Program>>,
    last_signal: Instant,
}

impl Chain {
    pub(crate) fn new(loaded: Arc<LoadedChain>) -> Self {
        let programs = loaded.programs.iter().map(LoadedProgram::instantiate);
        Self {
            programs: programs.collect(),
            loaded,
            last_signal: Instant::now(),
        }
    }

    /// Runs the initialization of each program, which otherwise precedes its first record.
    pub(crate) fn start(&mut self) -> Result<(), JobError> {
        for program in &mut self.programs {
            program.start()?;
        }
        Ok(())
    }

    /// Takes at least one record from the front of `records`, and returns the outcomes.
    pub(crate) fn apply(
        &mut self,
        input: &InputPartition,
        records: &mut VecDeque<Record>,
    ) -> Batch {
        match self.programs.len() {
            0 => return copy(records),
            1 => return self.run_step(0, input, records, BATCH_RECORDS_MAX),
            _ => {}
        }

        let first = self.run_step(0, input, records, SEVERAL_STEPS_RECORDS_MAX);
        let mut outcomes = first.outcomes;
        for step in 1..self.programs.len() {
            self.replace_results(step, input, &mut outcomes);
        }

        let mut batch = Batch::new(outcomes.len());
        for outcome in outcomes {
            batch.push(outcome);
        }
        batch
    }

    /// Replaces the results in `outcomes` with what a step makes of them.
    fn replace_results(&mut self, step: usize, input: &InputPartition, outcomes: &mut [Outcome]) {
        // Queue all results, and remember the index of the outcome from which each one came.
        let mut records = VecDeque::new();
        let mut origins = VecDeque::new();
        for (origin, Outcome { offset, results }) in outcomes.iter_mut().enumerate() {
            let Ok(results) = results else { continue };
            for OutputRecord { mut record, .. } in std::mem::take(results).records {
                record.offset = *offset;
                records.push_back(record);
                origins.push_back(origin);
            }
        }

        while let Some(&next_origin) = origins.front() {
            // Skip the remaining results of a record that has been rejected.
            if outcomes[next_origin].results.is_err() {
                origins.pop_front();
                records.pop_front();
                continue;
            }

            let batch = self.run_step(step, input, &mut records, BATCH_RECORDS_MAX);
            let done = origins.drain(..batch.outcomes.len());
            for (origin, outcome) in done.zip(batch.outcomes) {
                if let Ok(collected) = &mut outcomes[origin].results
                    && let Err(fault) = append(collected, outcome)
                {
                    outcomes[origin].results = Err(fault);
                }
            }
        }
    }

    /// Runs one program for one batch.
    fn run_step(
        &mut self,
        step: usize,
        input: &InputPartition,
        records: &mut VecDeque<Record>,
        records_max: usize,
    ) -> Batch {
        let mut batch = Batch::new(records_max);
        self.programs[step].apply(input, records, &mut batch);

        // Only the last outcome of a program's batch can be a fault.
        if self.loaded.names_steps
            && let Some(last) = batch.outcomes.last_mut()
            && let Err(Fault::Record(reason)) = &mut last.results
        {
            *reason = format!("step {}: {reason}", step + 1);
        }

        // The service limits the CPU time of all threads together, and cannot see the progress of
        // this one while the job waits for another.
        if self.last_signal.elapsed() >= SIGNAL_INTERVAL {
            (self.loaded.signal_progress)();
            self.last_signal = Instant::now();
        }
        batch
    }
}

/// Adds the results of `outcome` to `collected`, or returns its fault.
fn append(collected: &mut Results, outcome: Outcome) -> Result<(), Fault> {
    for result in outcome.results?.records {
        collected.push(result)?;
    }
    Ok(())
}

/// Returns a batch in which each record is its own result.
fn copy(records: &mut VecDeque<Record>) -> Batch {
    let mut batch = Batch::new(BATCH_RECORDS_MAX);
    while !batch.is_full()
        && let Some(record) = records.pop_front()
    {
        let offset = record.offset;
        let mut results = Results::default();
        let pushed = results.push(OutputRecord { output: 0, record });
        batch.push(Outcome {
            offset,
            results: pushed.map(|()| results),
        });
    }
    batch
}

#[cfg(test)]
pub(crate) mod tests {
    use tailwater_analytics_api::TransformSpec;

    use super::*;
    use crate::program::Environment;

    pub(crate) fn jq_chain(expressions: &[&str]) -> Arc<LoadedChain> {
        let environment = Environment::detached();
        let load = |code: &&str| {
            let spec = TransformSpec {
                jq: Some((*code).to_owned()),
                outputs: vec!["output".to_owned()],
                ..TransformSpec::default()
            };
            LoadedProgram::load(&spec, &[], &environment).unwrap()
        };
        Arc::new(LoadedChain {
            programs: expressions.iter().map(load).collect(),
            names_steps: true,
            signal_progress: Arc::clone(&environment.signal_progress),
        })
    }

    pub(crate) fn input(partition: i32) -> InputPartition {
        InputPartition {
            topic: "input".into(),
            partition,
        }
    }

    /// Returns records whose values are their offsets.
    pub(crate) fn numbers(offsets: std::ops::Range<i64>) -> Vec<Record> {
        let number = |offset: i64| Record {
            offset,
            ..Record::new(offset.to_string())
        };
        offsets.map(number).collect()
    }

    /// Returns the values of an outcome with commas between them, or its fault.
    pub(crate) fn describe(outcome: Outcome) -> String {
        let text = |result: OutputRecord| {
            String::from_utf8_lossy(&result.record.value.unwrap_or_default()).into_owned()
        };
        match outcome.results {
            Ok(results) => Vec::from_iter(results.records.into_iter().map(text)).join(","),
            Err(fault) => fault.to_string(),
        }
    }

    #[test]
    fn fault_in_a_later_step_rejects_only_its_own_input_record() {
        let mut chain = Chain::new(jq_chain(&[
            "select(.value != 1) | .value = .value * 10 + (0, 1, 2)",
            "if .value == 21 then error(21) else .value += .offset * 100 end",
        ]));

        let mut records = VecDeque::from(numbers(0..4));
        let mut outcomes = Vec::new();
        while !records.is_empty() {
            let batch = chain.apply(&input(0), &mut records);
            outcomes.extend(batch.outcomes.into_iter().map(describe));
        }

        assert_eq!(outcomes, ["0,1,2", "", "step 2: 21", "330,331,332"]);
    }
}
