//! The state of one instance, and the calling convention of host functions.

use std::sync::Arc;

use tailwater_jobs::JobError;
use tailwater_source::RegistryClient;
use wasmi::{
    Caller, Error, ImportType, Linker, Memory, StoreLimits, StoreLimitsBuilder, Val, ValType,
};

use super::records::{self, CurrentRecord};
use super::{OUT_OF_FUEL, registry, wasi};
use crate::program::Results;

pub(super) const MEMORY_BYTES_MAX: usize = 256 << 20;
const TABLE_ELEMENTS_MAX: usize = 1 << 20;
/// The fuel for a host call, and for each byte that it copies.
const CALL_FUEL: u64 = 2000;
const BYTE_FUEL: u64 = 4;
const PARAMETERS_MAX: usize = 10;
/// The log of one record, and of one line, is cut off at these sizes.
const LOG_BYTES_MAX: usize = 16 << 10;
const LINE_CHARS_MAX: usize = 1000;

/// A call's arguments, padded with zeros.
pub(super) type Arguments = [usize; PARAMETERS_MAX];
/// The number of parameters of a host function, and its body. An error stops the guest.
pub(super) type HostFunction = (usize, fn(&mut Guest<'_>, Arguments) -> Result<i32, Error>);

pub(super) struct GuestSettings {
    /// Each as `NAME=VALUE`.
    pub(super) variables: Vec<String>,
    pub(super) outputs: Vec<String>,
    pub(super) registry: Option<RegistryClient>,
}

pub(super) struct Host {
    pub(super) settings: Arc<GuestSettings>,
    pub(super) limits: StoreLimits,
    pub(super) memory: Option<Memory>,
    /// Present while the guest waits for a batch.
    pub(super) header_pointers: Option<Arguments>,
    pub(super) current: Option<CurrentRecord>,
    pub(super) results: Results,
    pub(super) log: Vec<u8>,
    /// The time that the guest has slept, which takes none.
    pub(super) slept_ns: u64,
    pub(super) schemas: registry::ResponseCache,
    /// The reason why the guest was stopped, if it was not at fault.
    pub(super) outage: Option<JobError>,
}

impl Host {
    pub(super) fn new(settings: Arc<GuestSettings>) -> Self {
        let limits = StoreLimitsBuilder::new()
            .memories(1)
            .memory_size(MEMORY_BYTES_MAX)
            .tables(4)
            .table_elements(TABLE_ELEMENTS_MAX)
            .trap_on_grow_failure(true)
            .build();
        Self {
            settings,
            limits,
            memory: None,
            header_pointers: None,
            current: None,
            results: Results::default(),
            log: Vec::new(),
            slept_ns: 0,
            schemas: Default::default(),
            outage: None,
        }
    }

    /// Removes the complete lines from the log, or all of it if it is full.
    pub(super) fn take_log(&mut self) -> Vec<String> {
        let end = self
            .log
            .iter()
            .rposition(|byte| *byte == b'\n' || self.log.len() >= LOG_BYTES_MAX)
            .map_or(0, |index| index + 1);
        String::from_utf8_lossy(self.log.drain(..end).as_slice())
            .lines()
            .map(|line| line.chars().take(LINE_CHARS_MAX).collect())
            .collect()
    }
}

/// An instance during a host call.
pub(super) struct Guest<'a> {
    pub(super) memory: &'a mut [u8],
    pub(super) host: &'a mut Host,
    /// The fuel that the call has used.
    pub(super) cost: u64,
}

impl Guest<'_> {
    pub(super) fn bytes(&mut self, address: usize, length: usize) -> Result<&mut [u8], Error> {
        self.cost += BYTE_FUEL * length as u64;
        self.memory
            .get_mut(address..address + length)
            .ok_or_else(|| Error::new("it passed an address outside its memory"))
    }

    pub(super) fn read<const N: usize>(&mut self, address: usize) -> Result<[u8; N], Error> {
        Ok(self.bytes(address, N)?.try_into().expect("the length is N"))
    }

    pub(super) fn write(&mut self, address: usize, bytes: &[u8]) -> Result<(), Error> {
        self.bytes(address, bytes.len())
            .map(|target| target.copy_from_slice(bytes))
    }

    pub(super) fn write_size(&mut self, address: usize, size: usize) -> Result<(), Error> {
        self.write(address, &(size as u32).to_le_bytes())
    }

    /// Copies bytes to a buffer of the guest's, and returns their length.
    pub(super) fn fill(
        &mut self,
        address: usize,
        capacity: usize,
        bytes: &[u8],
    ) -> Result<i32, Error> {
        if bytes.len() <= capacity {
            self.write(address, bytes).map(|()| bytes.len() as i32)
        } else {
            Err(Error::new("it passed a buffer that is too small"))
        }
    }

    pub(super) fn log(&mut self, address: usize, length: usize) -> Result<(), Error> {
        let text = self
            .bytes(
                address,
                length.min(LOG_BYTES_MAX.saturating_sub(self.host.log.len())),
            )?
            .to_vec();
        self.host.log.extend(text);
        Ok(())
    }
}

/// Defines the host function for an import. The error is a message for the user.
pub(super) fn define(linker: &mut Linker<Host>, import: &ImportType<'_>) -> Result<(), String> {
    let module = import.module();
    let name = import.name();
    let unknown = || {
        format!(
            "invalid module: transforms have no function {module:.100}.{name:.100} of the type \
             that it imports"
        )
    };
    let signature = import
        .ty()
        .func()
        .filter(|signature| matches!(signature.results(), [] | [ValType::I32]))
        .ok_or_else(unknown)?;
    let function = match module {
        "redpanda_transform" => records::function(name),
        "redpanda_schema_registry" => registry::function(name),
        "wasi_snapshot_preview1" => wasi::function(name, signature.params().len()),
        _ => None,
    };
    let (_, body) = function
        .filter(|(arity, _)| *arity == signature.params().len())
        .ok_or_else(unknown)?;
    let call = move |mut caller: Caller<'_, Host>, parameters: &[Val], results: &mut [Val]| {
        // No function needs the value of a 64-bit parameter.
        let arguments = std::array::from_fn(|index| {
            parameters
                .get(index)
                .and_then(Val::i32)
                .unwrap_or(0)
                .cast_unsigned() as usize
        });
        let (memory, host) = caller
            .data()
            .memory
            .ok_or_else(|| Error::new("it called the host before `_start`"))?
            .data_and_store_mut(&mut caller);
        let mut guest = Guest {
            memory,
            host,
            cost: CALL_FUEL,
        };
        results.fill(Val::I32(body(&mut guest, arguments)?));
        let cost = guest.cost;
        caller.set_fuel(
            caller
                .get_fuel()?
                .checked_sub(cost)
                .ok_or_else(|| Error::new(OUT_OF_FUEL))?,
        )
    };
    linker
        .func_new(module, name, signature.clone(), call)
        .map(drop)
        .map_err(|error| error.to_string())
}
