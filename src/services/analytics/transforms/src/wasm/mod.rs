//! Transforms in WebAssembly, with Redpanda's ABI for `records` and the schema `registry`, and
//! `wasi` without files or sockets.
//!
//! A guest runs its own loop. Its call of `read_batch_header` suspends it, and it is resumed with a
//! batch of one record. So all that it writes until its next such call belongs to that record.

mod encoding;
mod host;
mod records;
mod registry;
mod wasi;

use std::sync::Arc;

use tailwater_analytics_api::TransformSpec;
use tailwater_client::Record;
use tailwater_jobs::{InputPartition, JobError};
use tailwater_source::RegistryClient;
use wasmi::{
    Config, Engine, Error, ExternType, Linker, Module, ResumableCall, ResumableCallHostTrap, Store,
    TrapCode, Val,
};

use self::host::{GuestSettings, Host, define};
use crate::program::{Fault, Program, Results};

/// The fuel for one record, and for the initialization. A unit is about one instruction.
const FUEL_MAX: u64 = 1_000_000_000;
const OUT_OF_FUEL: &str = "it ran for a billion instructions, and may be in an endless loop";
const CALL_DEPTH_MAX: usize = 10_000;

/// A module and its current instance.
pub(crate) struct WasmProgram {
    module: Module,
    linker: Linker<Host>,
    store: Store<Host>,
    /// `None` before the first record, and after a trap.
    suspended: Option<ResumableCallHostTrap>,
}

impl WasmProgram {
    pub(crate) fn new(
        bytes: &[u8],
        spec: &TransformSpec,
        input: &str,
        registry: Option<RegistryClient>,
    ) -> Result<Self, String> {
        if !bytes.starts_with(b"\0asm") {
            return Err("invalid module: the file is not a WebAssembly binary".to_owned());
        }
        let engine = Engine::new(
            Config::default()
                .consume_fuel(true)
                .set_max_recursion_depth(CALL_DEPTH_MAX),
        );
        let module =
            Module::new(&engine, bytes).map_err(|error| format!("invalid module: {error}"))?;
        let mut linker = Linker::new(&engine);
        linker.allow_shadowing(true);
        module
            .imports()
            .try_for_each(|import| define(&mut linker, &import))?;
        let has_start = matches!(module.get_export("_start"), Some(ExternType::Func(start)) if start.params().is_empty() && start.results().is_empty());
        if !has_start
            || !matches!(module.get_export("memory"), Some(ExternType::Memory(_)))
            || !module
                .imports()
                .any(|import| import.name() == "read_batch_header")
        {
            return Err(
                "invalid module: a transform exports `_start` and `memory`, and reads records \
                 through redpanda_transform; see `tailwater transforms init`"
                    .to_owned(),
            );
        }
        if module
            .get_export("memory")
            .and_then(|export| export.memory().copied())
            .is_some_and(|memory| memory.minimum() > (host::MEMORY_BYTES_MAX >> 16) as u64)
        {
            return Err(format!(
                "invalid module: it needs more than {} MiB of memory",
                host::MEMORY_BYTES_MAX >> 20
            ));
        }
        let outputs = spec
            .outputs
            .iter()
            .enumerate()
            .map(|(index, topic)| format!("REDPANDA_OUTPUT_TOPIC_{index}={topic}"));
        let variables = spec
            .env
            .iter()
            .cloned()
            .chain(outputs)
            .chain([format!("REDPANDA_INPUT_TOPIC={input}")])
            .collect();
        let host = Host::new(Arc::new(GuestSettings {
            variables,
            outputs: spec.outputs.clone(),
            registry,
        }));
        Ok(Self {
            module,
            linker,
            store: Store::new(&engine, host),
            suspended: None,
        })
    }

    fn instantiate(&mut self) -> Result<ResumableCall, Error> {
        self.store = Store::new(
            self.module.engine(),
            Host::new(Arc::clone(&self.store.data().settings)),
        );
        self.store.limiter(|host| &mut host.limits);
        self.store.set_fuel(FUEL_MAX)?;
        let instance = self
            .linker
            .instantiate_and_start(&mut self.store, &self.module)?;
        self.store.data_mut().memory = instance.get_memory(&self.store, "memory");
        instance
            .get_func(&self.store, "_start")
            .expect("the export was checked")
            .call_resumable(&mut self.store, &[], &mut [])
    }

    fn resume(
        &mut self,
        call: ResumableCallHostTrap,
        record: &Record,
    ) -> Result<ResumableCall, Error> {
        self.store.set_fuel(FUEL_MAX)?;
        let (memory, host) = self
            .store
            .data()
            .memory
            .expect("the export was checked")
            .data_and_store_mut(&mut self.store);
        let size = records::begin_batch(
            &mut host::Guest {
                memory,
                host,
                cost: 0,
            },
            record,
        )?;
        call.resume(&mut self.store, &[Val::I32(size)], &mut [])
    }

    /// Keeps the instance if it is waiting for a record, and otherwise returns why it has stopped.
    fn suspend(&mut self, call: Result<ResumableCall, Error>) -> Result<(), Fault> {
        let host = self.store.data_mut();
        let reason = match call {
            Ok(ResumableCall::HostTrap(call)) if host.header_pointers.is_some() => {
                self.suspended = Some(call);
                return Ok(());
            }
            Ok(ResumableCall::HostTrap(call)) => call.host_error().to_string(),
            Ok(ResumableCall::Finished) => "its main function returned".to_owned(),
            Ok(ResumableCall::OutOfFuel(_)) => OUT_OF_FUEL.to_owned(),
            Err(error) if error.as_trap_code() == Some(TrapCode::GrowthOperationLimited) => {
                format!(
                    "it needs more than {} MiB of memory",
                    host::MEMORY_BYTES_MAX >> 20
                )
            }
            Err(error) => error.to_string(),
        };
        if host.log.last().is_some_and(|byte| *byte != b'\n') {
            host.log.push(b'\n');
        }
        let log = String::from_utf8_lossy(&host.log);
        let quoted = log
            .lines()
            .find(|line| line.contains("panic"))
            .or(log.lines().last())
            .map(|line| format!(" ({line:.300})"));
        Err(host.outage.take().map_or_else(
            || {
                Fault::Record(format!(
                    "the module stopped: {reason}{}",
                    quoted.unwrap_or_default()
                ))
            },
            Fault::Job,
        ))
    }
}

impl Program for WasmProgram {
    fn start(&mut self) -> Result<(), JobError> {
        if self.suspended.is_some() {
            return Ok(());
        }
        let call = self.instantiate();
        self.suspend(call).map_err(|fault| match fault {
            Fault::Record(reason) => JobError::Fatal(format!("before its first record, {reason}")),
            Fault::Job(error) => error,
        })
    }

    fn apply(&mut self, _: &InputPartition, record: &Record) -> Result<Results, Fault> {
        self.start().map_err(Fault::Job)?;
        let call = self.suspended.take().expect("the guest has started");
        let call = self.resume(call, record);
        self.suspend(call)
            .map(|()| std::mem::take(&mut self.store.data_mut().results))
    }

    fn take_log(&mut self) -> Vec<String> {
        self.store.data_mut().take_log()
    }
}
