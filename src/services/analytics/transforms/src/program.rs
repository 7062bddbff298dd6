//! What jq expressions and WebAssembly modules have in common.

use tailwater_analytics_api::TransformSpec;
use tailwater_client::{Header, Record};
use tailwater_jobs::{InputPartition, JobError, Outputs};
use tailwater_source::RegistryClient;

use crate::jq::JqProgram;
use crate::wasm::WasmProgram;

/// The memory for the results of one record.
const RESULT_BYTES_MAX: usize = 16 << 20;

/// The reason why a record has no results.
#[derive(Debug)]
pub(crate) enum Fault {
    /// The error policy applies.
    Record(String),
    /// The record may be valid.
    Job(JobError),
}

impl From<String> for Fault {
    fn from(reason: String) -> Self {
        Self::Record(reason)
    }
}

/// The results of one record, each with the index of its output.
#[derive(Default)]
pub(crate) struct Results {
    pub(crate) records: Vec<(usize, Record)>,
    bytes: usize,
}

impl Results {
    /// Adds a record for `topic`, or for the first of `outputs`.
    pub(crate) fn push(
        &mut self,
        outputs: &[String],
        topic: Option<&[u8]>,
        record: Record,
    ) -> Result<(), String> {
        let index = topic.map_or(Ok(0), |name| {
            let unknown = || {
                format!(
                    "topic {:.250} is not one of the transform's outputs",
                    String::from_utf8_lossy(name)
                )
            };
            outputs
                .iter()
                .position(|output| output.as_bytes() == name)
                .ok_or_else(unknown)
        })?;
        self.bytes += Outputs::size_bytes(&record) + size_of::<Header>() * record.headers.len();
        self.records.push((index, record));
        if self.bytes <= RESULT_BYTES_MAX {
            Ok(())
        } else {
            Err(format!("its results exceed {} MiB", RESULT_BYTES_MAX >> 20))
        }
    }
}

/// A loaded expression or module.
pub(crate) trait Program {
    /// Runs the program's initialization, unless that has been done.
    fn start(&mut self) -> Result<(), JobError> {
        Ok(())
    }

    fn apply(&mut self, input: &InputPartition, record: &Record) -> Result<Results, Fault>;

    /// Returns the lines that the program has written since the last call.
    fn take_log(&mut self) -> Vec<String> {
        Vec::new()
    }
}

/// Returns the name and the value of each environment variable.
pub(crate) fn variables(spec: &TransformSpec) -> Result<Vec<(String, String)>, String> {
    let variables = spec
        .env
        .iter()
        .map(|variable| match variable.split_once('=') {
            Some((name, value)) if !name.is_empty() && !variable.contains('\0') => {
                Ok((name.to_owned(), value.to_owned()))
            }
            _ => Err(format!(
                "invalid variable {variable:?}: expected NAME=VALUE"
            )),
        });
    variables.collect()
}

/// Compiles a program without running any of it. The error is a message for the user.
pub(crate) fn load(
    spec: &TransformSpec,
    input: &str,
    module: &[u8],
    registry: Option<RegistryClient>,
) -> Result<Box<dyn Program>, String> {
    let variables = variables(spec)?;
    Ok(match &spec.jq {
        Some(code) => Box::new(JqProgram::new(
            code,
            variables,
            spec.outputs.clone(),
            registry,
        )?),
        None => Box::new(WasmProgram::new(module, spec, input, registry)?),
    })
}

type RecordFunction = Box<dyn FnMut(&Record) -> Result<Vec<(usize, Record)>, String>>;

/// Loads a transform into this process. Returns a function from a record of the topic `input` to
/// its results, each with the index of its output. `log` gets the lines that the program writes.
///
/// # Errors
/// The program is invalid or cannot start. Errors are messages for the user.
pub fn load_locally(
    spec: &TransformSpec,
    module: &[u8],
    registry: Option<RegistryClient>,
    log: fn(String),
) -> Result<RecordFunction, String> {
    let mut program = load(spec, "input", module, registry)?;
    let input = InputPartition {
        topic: "input".into(),
        partition: 0,
    };
    let started = program.start();
    program.take_log().into_iter().for_each(log);
    started.map_err(|error| error.to_string())?;
    Ok(Box::new(move |record| {
        let results = program.apply(&input, record);
        program.take_log().into_iter().for_each(log);
        match results {
            Ok(results) => Ok(results.records),
            Err(Fault::Record(reason)) => Err(reason),
            Err(Fault::Job(error)) => Err(error.to_string()),
        }
    }))
}
