//! Runs a transform in the calling process, for `tailwater transforms test`.

use std::collections::VecDeque;
use std::sync::Arc;

use tailwater_analytics_api::TransformSpec;
use tailwater_client::Record;
use tailwater_jobs::InputPartition;
use tailwater_source::RegistryClient;

use crate::batch::Batch;
use crate::program::{Environment, LoadedProgram};

type RecordFunction = Box<dyn FnMut(&Record) -> Result<Vec<(usize, Record)>, String>>;

/// Loads a transform into this process. Returns a function from a record of the topic `input` to
/// its results, each with the index of its output. `log` gets the lines that the program writes.
///
/// # Errors
/// The program is invalid or cannot start. Errors are messages for the user, because the command
/// line does not depend on this crate.
pub fn load_locally(
    spec: &TransformSpec,
    module: &[u8],
    registry: Option<RegistryClient>,
    log: fn(String),
) -> Result<RecordFunction, String> {
    let environment = Environment {
        registry,
        log: Arc::new(log),
        ..Environment::detached()
    };
    let loaded = LoadedProgram::load(spec, module, &environment);
    let mut program = loaded.map_err(|error| error.to_string())?.instantiate();
    program.start().map_err(|error| error.to_string())?;

    let input = InputPartition {
        topic: environment.input.into(),
        partition: 0,
    };
    Ok(Box::new(move |record| {
        let mut batch = Batch::new(1);
        program.apply(&input, &mut VecDeque::from([record.clone()]), &mut batch);

        let outcome = batch.outcomes.remove(0);
        let results = outcome.results.map_err(|fault| fault.to_string())?;
        let records = results.records.into_iter();
        Ok(records
            .map(|result| (result.output, result.record))
            .collect())
    }))
}
