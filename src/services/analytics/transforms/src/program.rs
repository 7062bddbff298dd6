//! What jq expressions and WebAssembly modules have in common.
//!
//! A [`LoadedProgram`] is shared by all threads of a job. Each thread creates a [`Program`] from it,
//! which has that thread's jq interpreter or WebAssembly instance.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use tailwater_analytics_api::TransformSpec;
use tailwater_client::Record;
use tailwater_jobs::{InputPartition, JobError};
use tailwater_source::RegistryClient;

use crate::batch::Batch;
use crate::error::LoadError;
use crate::jq::JqProgram;
use crate::wasm::{self, WasmModule, WasmProgram};

/// A function from a record to any number of records, which belongs to one thread.
pub(crate) trait Program {
    /// Runs the program's initialization, unless that has been done.
    fn start(&mut self) -> Result<(), JobError> {
        Ok(())
    }

    /// Takes records from the front of `records` and adds their outcomes to `batch`, until that is
    /// full. It takes at least one.
    fn apply(&mut self, input: &InputPartition, records: &mut VecDeque<Record>, batch: &mut Batch);
}

/// What the job or the command that runs a program provides to it.
#[derive(Clone)]
pub(crate) struct Environment {
    /// The names of the input topics, separated by commas.
    pub(crate) input: String,
    pub(crate) registry: Option<RegistryClient>,
    /// The directory in which compiled modules may be kept.
    pub(crate) cache_directory: Option<PathBuf>,
    /// The receiver of each line that a module writes.
    pub(crate) log: Arc<dyn Fn(String) + Send + Sync>,
    /// The function that shows the service that long work is not an endless loop.
    pub(crate) signal_progress: Arc<dyn Fn() + Send + Sync>,
}

impl Environment {
    /// Returns an environment without a job, a registry or a log.
    pub(crate) fn detached() -> Self {
        Self {
            input: "input".to_owned(),
            registry: None,
            cache_directory: None,
            log: Arc::new(|_| {}),
            signal_progress: Arc::new(|| {}),
        }
    }
}

/// A valid program that any thread can run.
pub(crate) enum LoadedProgram {
    /// Each thread compiles an expression for itself, because jq values cannot leave their thread.
    Jq {
        spec: Box<TransformSpec>,
        registry: Option<RegistryClient>,
    },
    Wasm(Arc<WasmModule>),
}

impl LoadedProgram {
    /// Checks and compiles a program, without running any of it. `module` is empty for jq.
    pub(crate) fn load(
        spec: &TransformSpec,
        module: &[u8],
        environment: &Environment,
    ) -> Result<Self, LoadError> {
        check(spec, module)?;
        if spec.jq.is_none() {
            let compiled = WasmModule::load(spec, module, environment)?;
            return Ok(Self::Wasm(Arc::new(compiled)));
        }

        if uses_output_schemas(spec) && environment.registry.is_none() {
            return Err(LoadError::NoRegistry);
        }
        Ok(Self::Jq {
            spec: Box::new(spec.clone()),
            registry: environment.registry.clone(),
        })
    }

    /// Returns the program for the calling thread.
    pub(crate) fn instantiate(&self) -> Box<dyn Program> {
        match self {
            Self::Jq { spec, registry } => {
                let program = JqProgram::new(spec, registry.as_ref());
                Box::new(program.expect("the expression was checked"))
            }
            Self::Wasm(module) => Box::new(WasmProgram::new(Arc::clone(module))),
        }
    }
}

/// Checks a program, without compiling a module to machine code.
pub(crate) fn check(spec: &TransformSpec, module: &[u8]) -> Result<(), LoadError> {
    variables(spec)?;
    if spec.jq.is_some() {
        JqProgram::new(spec, None)?;
        Ok(())
    } else if uses_output_schemas(spec) {
        Err(LoadError::SchemaWithoutJq)
    } else {
        wasm::validate(module)
    }
}

pub(crate) fn uses_output_schemas(spec: &TransformSpec) -> bool {
    !spec.key_schema.is_none() || !spec.value_schema.is_none()
}

/// Returns the name and the value of each environment variable.
pub(crate) fn variables(spec: &TransformSpec) -> Result<Vec<(String, String)>, LoadError> {
    let mut variables = Vec::new();
    for variable in &spec.env {
        match variable.split_once('=') {
            Some((name, value)) if !name.is_empty() && !variable.contains('\0') => {
                variables.push((name.to_owned(), value.to_owned()));
            }
            _ => return Err(LoadError::Variable(variable.clone())),
        }
    }
    Ok(variables)
}
