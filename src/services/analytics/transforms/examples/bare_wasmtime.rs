//! The baseline of `tailwater-perf analytics` for WebAssembly: a module in Wasmtime with its default
//! settings, without limits, Kafka or transactions.
//!
//! `bare_wasmtime MODULE VALUES` gives the module each line of the file `VALUES` as a record, and
//! discards the results. It prints `[CPU_MILLISECONDS, RESULTS]`. As in a job, the CPU time includes
//! the compilation.

use std::io::Write as _;
use std::time::{Duration, Instant};

use integer_encoding::VarInt as _;
use rustix::time::{ClockId, clock_gettime};
use wasmtime::{Caller, Engine, Linker, Memory, Module, Result, Store, bail};

const TRANSFORM: &str = "redpanda_transform";
const WASI: &str = "wasi_snapshot_preview1";
const BAD_DESCRIPTOR: i32 = 8;
const BATCH_RECORDS_MAX: usize = 100;

struct Host {
    memory: Option<Memory>,
    /// The unread records in the ABI's encoding, of which the last is next.
    payloads: Vec<Vec<u8>>,
    results: usize,
}

fn write(caller: &mut Caller<'_, Host>, address: u32, bytes: &[u8]) -> Result<()> {
    let memory = caller.data().memory.expect("the guest has started");
    Ok(memory.write(caller, address as usize, bytes)?)
}

/// Encodes a record without a key or headers.
fn payload(value: &str) -> Vec<u8> {
    let mut payload = (-1_i64).encode_var_vec();
    payload.extend((value.len() as i64).encode_var_vec());
    payload.extend(value.as_bytes());
    payload.push(0);
    payload
}

/// Returns a linker with the functions that the Go template needs.
fn linker(engine: &Engine) -> Result<Linker<Host>> {
    let mut linker = Linker::new(engine);
    linker.func_wrap(
        TRANSFORM,
        "read_batch_header",
        |mut caller: Caller<'_, Host>,
         _: u32,
         count: u32,
         _: u32,
         _: u32,
         _: u32,
         _: u32,
         _: u32,
         _: u32,
         _: u32,
         _: u32| {
            let batch = caller.data().payloads.iter().rev().take(BATCH_RECORDS_MAX);
            let records = batch.len() as u32;
            let Some(bytes_max) = batch.map(Vec::len).max() else {
                bail!("all records have been read");
            };
            write(&mut caller, count, &records.to_le_bytes())?;
            Ok(bytes_max as u32)
        },
    )?;
    linker.func_wrap(
        TRANSFORM,
        "read_next_record",
        |mut caller: Caller<'_, Host>, _: u32, _: u32, _: u32, buffer: u32, _: u32| {
            let payload = caller.data_mut().payloads.pop().unwrap_or_default();
            write(&mut caller, buffer, &payload).map(|()| payload.len() as u32)
        },
    )?;
    linker.func_wrap(
        TRANSFORM,
        "write_record_with_options",
        |mut caller: Caller<'_, Host>, _: u32, length: u32, _: u32, _: u32| {
            caller.data_mut().results += 1;
            length
        },
    )?;

    let started = Instant::now();
    linker.func_wrap(
        WASI,
        "clock_time_get",
        move |mut caller: Caller<'_, Host>, _: u32, _: u64, out: u32| {
            let now_ns = started.elapsed().as_nanos() as u64;
            write(&mut caller, out, &now_ns.to_le_bytes()).map(|()| 0_i32)
        },
    )?;
    linker.func_wrap(WASI, "fd_prestat_get", |_: u32, _: u32| BAD_DESCRIPTOR)?;
    Ok(linker)
}

fn main() -> Result<()> {
    let arguments = Vec::from_iter(std::env::args_os().skip(1));
    let [module, values] = &arguments[..] else {
        bail!("usage: bare_wasmtime MODULE VALUES");
    };
    let host = Host {
        memory: None,
        payloads: std::fs::read_to_string(values)?
            .lines()
            .rev()
            .map(payload)
            .collect(),
        results: 0,
    };
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    let began = cpu_time()?;

    let engine = Engine::default();
    let module = Module::from_file(&engine, module)?;
    let mut store = Store::new(&engine, host);
    let mut linker = linker(&engine)?;
    linker.define_unknown_imports_as_default_values(&mut store, &module)?;
    let instance = linker.instantiate(&mut store, &module)?;
    store.data_mut().memory = instance.get_memory(&mut store, "memory");

    // The guest's loop ends only with an error, which is expected once it has read all records.
    let start = instance.get_typed_func::<(), ()>(&mut store, "_start")?;
    let ended = start.call(&mut store, ());
    if !store.data().payloads.is_empty() {
        return ended;
    }

    let cpu_ms = (cpu_time()? - began).as_secs_f64() * 1e3;
    writeln!(std::io::stdout(), "[{cpu_ms}, {}]", store.data().results)?;
    Ok(())
}
