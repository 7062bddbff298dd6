//! Transforms in WebAssembly, with Redpanda's ABI for `records` and the schema `registry`, and
//! `wasi` without files or sockets.
//!
//! A module goes through three stages:
//!
//! 1. `interface` validates it, when it is uploaded and again when it is loaded.
//! 2. `compiler` turns it into machine code with Wasmtime, or finds that code in the job's `cache`.
//!    The result is a [`WasmModule`], which all threads share.
//! 3. Each thread's [`WasmProgram`] runs an `instance` of it, which is also called the *guest*. The
//!    `host` functions are all that the guest can call, and `limits` bounds what it can use.
//!
//! An upload only validates a module, because compiling takes seconds and its result suits only one
//! machine. An interpreter would be far slower.

mod cache;
mod code_memory;
mod compiler;
mod encoding;
mod host;
mod instance;
mod interface;
mod limits;
mod records;
mod registry;
#[cfg(test)]
mod tests;
mod wasi;

use std::collections::VecDeque;
use std::sync::Arc;

use tailwater_analytics_api::TransformSpec;
use tailwater_client::Record;
use tailwater_jobs::{InputPartition, JobError};
use wasmtime::InstancePre;

pub(crate) use self::cache::retain_cached;
use self::host::Host;
use self::instance::Instance;
pub(crate) use self::interface::validate;
use crate::batch::{Batch, Outcome};
use crate::error::{Fault, LoadError};
use crate::program::{Environment, Program};

/// A compiled module, with the settings of its instances.
pub(crate) struct WasmModule {
    /// The machine code, linked with the host functions.
    linked: InstancePre<Host>,
    /// The environment variables, each as `NAME=VALUE`.
    variables: Vec<String>,
    outputs: Vec<String>,
    environment: Environment,
}

impl WasmModule {
    /// Compiles a module that has passed [`validate`].
    pub(crate) fn load(
        spec: &TransformSpec,
        bytes: &[u8],
        environment: &Environment,
    ) -> Result<Self, LoadError> {
        let module = compiler::compile(bytes, environment, compiler::CPU_TIME_MAX)?;

        // Add the variables from which Redpanda's SDKs learn the topics.
        let mut variables = spec.env.clone();
        for (index, topic) in spec.outputs.iter().enumerate() {
            variables.push(format!("REDPANDA_OUTPUT_TOPIC_{index}={topic}"));
        }
        variables.push(format!("REDPANDA_INPUT_TOPIC={}", environment.input));

        Ok(Self {
            linked: host::link(&module).map_err(LoadError::Compilation)?,
            variables,
            outputs: spec.outputs.clone(),
            environment: environment.clone(),
        })
    }
}

/// One thread's instance of a module, which is replaced whenever it stops.
pub(crate) struct WasmProgram {
    module: Arc<WasmModule>,
    /// It is `None` before the first record, and after a fault.
    instance: Option<Instance>,
}

impl WasmProgram {
    pub(crate) fn new(module: Arc<WasmModule>) -> Self {
        Self {
            module,
            instance: None,
        }
    }

    /// Returns the current instance, or a new one that waits for its first record.
    fn take_instance(&mut self) -> Result<Instance, JobError> {
        if let Some(instance) = self.instance.take() {
            return Ok(instance);
        }
        Instance::start(&self.module).map_err(|fault| match fault {
            Fault::Record(reason) => JobError::Fatal(format!("before its first record, {reason}")),
            Fault::Job(error) => *error,
        })
    }
}

impl Program for WasmProgram {
    fn start(&mut self) -> Result<(), JobError> {
        self.instance = Some(self.take_instance()?);
        Ok(())
    }

    fn apply(&mut self, _: &InputPartition, records: &mut VecDeque<Record>, batch: &mut Batch) {
        match self.take_instance() {
            Ok(instance) => self.instance = instance.process(records, batch),
            Err(error) => {
                let record = records.pop_front().expect("there is a record");
                batch.push(Outcome {
                    offset: record.offset,
                    results: Err(error.into()),
                });
            }
        }
    }
}
