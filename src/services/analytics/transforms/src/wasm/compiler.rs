//! Compiles a module to machine code, within a limit on CPU time.
//!
//! The compiler cannot be interrupted, so it runs on a thread of its own while the caller watches
//! the process's CPU time. Beyond the limit the caller fails, which ends the process and with it
//! the thread. The kernel limits the memory of a job's process.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use rustix::time::ClockId;
use wasmtime::{Config, Engine, Module, WasmFeatures};

use super::cache::CacheEntry;
use super::code_memory::FileBackedCode;
use super::interface::FEATURES;
use super::limits::{MEMORY_BYTES_MAX, STACK_BYTES_MAX, cpu_time};
use crate::error::LoadError;
use crate::program::Environment;

/// The CPU time for compiling one module.
pub(super) const CPU_TIME_MAX: Duration = Duration::from_secs(300);
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(250);
const COMPILER_STACK_BYTES: usize = 16 << 20;

/// Returns the machine code of a valid module, from the environment's cache if possible.
pub(super) fn compile(
    bytes: &[u8],
    environment: &Environment,
    cpu_time_max: Duration,
) -> Result<Module, LoadError> {
    let deadline = cpu_time(ClockId::ProcessCPUTime) + cpu_time_max;
    let (sender, compiled) = mpsc::channel();
    let bytes = bytes.to_vec();
    let cache_directory = environment.cache_directory.clone();
    thread::Builder::new()
        .name("wasm-compiler".to_owned())
        .stack_size(COMPILER_STACK_BYTES)
        .spawn(move || {
            // This fails if the caller has given up.
            let _ = sender.send(load_or_compile(&bytes, cache_directory.as_deref()));
        })
        .map_err(LoadError::Thread)?;

    loop {
        match compiled.recv_timeout(MEASUREMENT_INTERVAL) {
            Ok(module) => return module.map_err(LoadError::Compilation),
            Err(RecvTimeoutError::Disconnected) => {
                let error = wasmtime::Error::msg("the compiler has panicked");
                return Err(LoadError::Compilation(error));
            }
            Err(RecvTimeoutError::Timeout) if cpu_time(ClockId::ProcessCPUTime) > deadline => {
                return Err(LoadError::TooComplex(cpu_time_max));
            }
            Err(RecvTimeoutError::Timeout) => (environment.signal_progress)(),
        }
    }
}

fn load_or_compile(bytes: &[u8], cache_directory: Option<&Path>) -> wasmtime::Result<Module> {
    let engine = engine()?;
    let mut entry = cache_directory.and_then(|directory| CacheEntry::lock(directory, bytes));
    if let Some(module) = entry.as_mut().and_then(|entry| entry.load(&engine)) {
        return Ok(module);
    }

    let module = Module::from_binary(&engine, bytes)?;
    if let Some(entry) = entry {
        entry.store(&module);
    }
    Ok(module)
}

/// Creates an engine. The first one installs Wasmtime's handlers of `SIGSEGV`, `SIGILL` and
/// `SIGFPE`, which pass a fault outside a guest on to Rust's report of a stack overflow.
pub(super) fn engine() -> wasmtime::Result<Engine> {
    let mut config = Config::new();
    config
        .wasm_features(WasmFeatures::all(), false)
        .wasm_features(FEATURES, true)
        .epoch_interruption(true)
        .max_wasm_stack(STACK_BYTES_MAX)
        // Nothing is asynchronous, but Wasmtime requires this size to be at least the other.
        .async_stack_size(STACK_BYTES_MAX)
        .with_custom_code_memory(Some(Arc::new(FileBackedCode)));

    // Users see why a guest has stopped, but not where, so leave out what only a backtrace needs.
    config
        .wasm_backtrace_max_frames(None)
        .generate_address_map(false)
        .native_unwind_info(false);

    // An instance normally reserves 4 GiB of inaccessible addresses, which replace bounds checks.
    // They do not count towards a worker's own limit (`RLIMIT_DATA`), but would exceed an
    // operator's limit on the address space.
    if getrlimit(Resource::As).current.is_some() {
        config
            .memory_reservation(MEMORY_BYTES_MAX as u64)
            .memory_may_move(false);
    }
    Engine::new(&config)
}
