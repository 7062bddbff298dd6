//! The state of one instance, and the calling convention of host functions.
//!
//! Every function of the three imported interfaces takes integers and returns at most one. They
//! therefore all have the type [`HostFunction`], and reach the guest's memory through the bounds
//! checks of [`Guest`].

use std::sync::Arc;

use tailwater_jobs::JobError;
use wasmtime::{Caller, InstancePre, Linker, Memory, Module, Val};

use super::instance::RecordFeed;
use super::limits::{CPU_TIME_MAX, GrowthLimits, REQUESTS_MAX, RecordUsage};
use super::records::{self, CurrentRecord};
use super::registry::{self, MeasuredSchema};
use super::{WasmModule, wasi};
use crate::error::Fault;

const PARAMETERS_MAX: usize = 10;
/// The log of one record, and of one line, is cut off at these sizes.
const LOG_BYTES_MAX: usize = 16 << 10;
const LINE_CHARS_MAX: usize = 1000;

/// The reason why the host stops a guest. Each message follows "the module stopped: ".
#[derive(Debug, thiserror::Error)]
pub(super) enum Stop {
    #[error("it used over {CPU_TIME_MAX:?} of CPU time, and may be in an endless loop")]
    CpuTime,
    #[error("it needs more than {} MiB of memory", .bytes_max >> 20)]
    Memory { bytes_max: usize },
    #[error("it needs a table with more than {elements_max} elements")]
    Table { elements_max: usize },
    #[error("it sent over {REQUESTS_MAX} requests to the schema registry")]
    Requests,
    #[error("it exited with status {0}")]
    Exited(usize),
    #[error("its main function returned")]
    Returned,
    #[error("it called the host before `_start`")]
    CalledBeforeStart,
    #[error("it passed an address outside its memory")]
    OutOfBounds,
    #[error("it passed a buffer that is too small")]
    BufferTooSmall,
    #[error("it passed a malformed record, schema or option")]
    Malformed,
    #[error("it read past the end of a batch")]
    ReadPastBatch,
    #[error("it wrote a record before it had read one")]
    WroteBeforeReading,
    #[error("its job has ended")]
    Dropped,
    #[error("the job's instances together have exceeded its memory limit")]
    ProcessMemory,
    /// A result is not acceptable, or the job cannot continue.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// A call's arguments, padded with zeros.
pub(super) type Arguments = [usize; PARAMETERS_MAX];
type Body = fn(&mut Guest<'_>, Arguments) -> Result<i32, Stop>;

/// A function that a guest can import.
pub(super) struct HostFunction {
    parameters: usize,
    body: Body,
}

impl HostFunction {
    pub(super) fn new(parameters: usize, body: Body) -> Self {
        Self { parameters, body }
    }
}

/// What the host keeps for one instance.
pub(super) struct Host {
    pub(super) module: Arc<WasmModule>,
    pub(super) feed: RecordFeed,
    pub(super) growth_limits: GrowthLimits,
    pub(super) usage: RecordUsage,
    /// It is `None` while the module's start function runs.
    pub(super) memory: Option<Memory>,
    /// It is `None` before the first record, and while the guest waits for the next.
    pub(super) current: Option<CurrentRecord>,
    /// What the guest has written since its last complete line was passed on.
    log: Vec<u8>,
    /// The time that the guest has slept, which takes none.
    pub(super) slept_ns: u64,
    pub(super) measured_schema: Option<MeasuredSchema>,
}

impl Host {
    pub(super) fn new(module: Arc<WasmModule>, feed: RecordFeed) -> Self {
        Self {
            module,
            feed,
            growth_limits: GrowthLimits,
            usage: RecordUsage::default(),
            memory: None,
            current: None,
            log: Vec::new(),
            slept_ns: 0,
            measured_schema: None,
        }
    }

    /// Adds as much of `text` to the log as there is room for.
    pub(super) fn log(&mut self, text: &[u8]) {
        let room = LOG_BYTES_MAX - self.log.len();
        self.log.extend_from_slice(&text[..text.len().min(room)]);
    }

    /// Passes the complete lines of the log on, or all of it if it is full.
    pub(super) fn flush_log(&mut self) {
        if self.log.len() == LOG_BYTES_MAX {
            self.pass_log_on(LOG_BYTES_MAX);
        } else if let Some(newline) = self.log.iter().rposition(|byte| *byte == b'\n') {
            self.pass_log_on(newline + 1);
        }
    }

    fn pass_log_on(&mut self, end: usize) {
        for line in String::from_utf8_lossy(&self.log[..end]).lines() {
            (self.module.environment.log)(line.chars().take(LINE_CHARS_MAX).collect());
        }
        self.log.drain(..end);
    }

    /// Returns the fault of a guest that has stopped with `error`, and passes its log on.
    pub(super) fn explain(&mut self, error: wasmtime::Error) -> Fault {
        // Quote the line that most likely says what went wrong.
        let log = String::from_utf8_lossy(&self.log);
        let panic_line = log.lines().find(|line| line.contains("panic"));
        let quote = match panic_line.or_else(|| log.lines().last()) {
            Some(line) => format!(" ({line:.300})"),
            None => String::new(),
        };
        self.pass_log_on(self.log.len());

        let reason = match error.downcast::<Stop>() {
            Ok(Stop::Fault(fault @ Fault::Job(_))) => return fault,
            Ok(stop @ Stop::ProcessMemory) => return JobError::Fatal(stop.to_string()).into(),
            Ok(stop) => stop.to_string(),
            Err(trap) => trap.root_cause().to_string(),
        };
        Fault::Record(format!("the module stopped: {reason}{quote}"))
    }
}

/// An instance during a host call.
pub(super) struct Guest<'a> {
    pub(super) memory: GuestMemory<'a>,
    pub(super) host: &'a mut Host,
}

/// The linear memory of a guest. Each access fails unless it is within bounds.
pub(super) struct GuestMemory<'a>(&'a mut [u8]);

impl GuestMemory<'_> {
    pub(super) fn bytes(&mut self, address: usize, length: usize) -> Result<&mut [u8], Stop> {
        self.0
            .get_mut(address..address + length)
            .ok_or(Stop::OutOfBounds)
    }

    pub(super) fn read<const N: usize>(&mut self, address: usize) -> Result<[u8; N], Stop> {
        Ok(self.bytes(address, N)?.try_into().expect("the length is N"))
    }

    /// Reads an address or a length, which has 32 bits in the guest.
    pub(super) fn read_size(&mut self, address: usize) -> Result<usize, Stop> {
        Ok(u32::from_le_bytes(self.read(address)?) as usize)
    }

    pub(super) fn write(&mut self, address: usize, bytes: &[u8]) -> Result<(), Stop> {
        self.bytes(address, bytes.len())?.copy_from_slice(bytes);
        Ok(())
    }

    pub(super) fn write_size(&mut self, address: usize, size: usize) -> Result<(), Stop> {
        self.write(address, &(size as u32).to_le_bytes())
    }
}

/// Returns the host function for an import, if there is one with this number of parameters.
pub(super) fn find(module: &str, name: &str, parameters: usize) -> Option<HostFunction> {
    let function = match module {
        "redpanda_transform" => records::function(name),
        "redpanda_schema_registry" => registry::function(name),
        "wasi_snapshot_preview1" => wasi::function(name, parameters),
        _ => None,
    };
    function.filter(|function| function.parameters == parameters)
}

/// Resolves the imports of a module that has been validated.
pub(super) fn link(module: &Module) -> wasmtime::Result<InstancePre<Host>> {
    let mut linker = Linker::new(module.engine());
    // A module can import a function twice.
    linker.allow_shadowing(true);

    for import in module.imports() {
        let signature = import.ty().unwrap_func().clone();
        let function = find(import.module(), import.name(), signature.params().len());
        let body = function.expect("the imports were validated").body;
        linker.func_new(
            import.module(),
            import.name(),
            signature,
            move |caller, parameters, results| {
                results.fill(Val::I32(call(body, caller, parameters)?));
                Ok(())
            },
        )?;
    }
    linker.instantiate_pre(module)
}

fn call(body: Body, mut caller: Caller<'_, Host>, parameters: &[Val]) -> Result<i32, Stop> {
    // No function needs the value of a 64-bit parameter.
    let mut arguments = Arguments::default();
    for (argument, parameter) in arguments.iter_mut().zip(parameters) {
        *argument = parameter.i32().unwrap_or(0).cast_unsigned() as usize;
    }

    let memory = caller.data().memory.ok_or(Stop::CalledBeforeStart)?;
    let (bytes, host) = memory.data_and_store_mut(&mut caller);
    let memory = GuestMemory(bytes);
    body(&mut Guest { memory, host }, arguments)
}
