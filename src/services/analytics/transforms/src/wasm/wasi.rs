//! WASI preview 1: variables, clocks, random numbers and a log. No function opens a file or a
//! socket.

use std::sync::LazyLock;
use std::time::{Instant, UNIX_EPOCH};

use super::host::{Arguments, Guest, GuestMemory, HostFunction, Stop};

const SUCCESS: i32 = 0;
const BAD_DESCRIPTOR: i32 = 8;
const INVALID_ARGUMENT: i32 = 28;
const NOT_IMPLEMENTED: i32 = 52;

const REALTIME_CLOCK: usize = 0;
const STDOUT: usize = 1;
const STDERR: usize = 2;
const PROGRAM_NAME: [&str; 1] = ["transform"];
/// The size of an address or a length in the guest.
const POINTER_BYTES: usize = 4;
/// Maximum buffers of a write, and subscriptions of a poll.
const VECTORS_MAX: usize = 1024;
/// The random bytes that are generated at once.
const RANDOM_CHUNK_BYTES: usize = 256;

pub(super) fn function(name: &str, parameters: usize) -> Option<HostFunction> {
    let needs_descriptor = ["fd_", "path_", "sock_"]
        .iter()
        .any(|prefix| name.starts_with(prefix));
    Some(match name {
        "args_sizes_get" => HostFunction::new(2, |guest, out| {
            write_sizes(&mut guest.memory, &PROGRAM_NAME, out)
        }),
        "args_get" => HostFunction::new(2, |guest, out| {
            write_strings(&mut guest.memory, &PROGRAM_NAME, out)
        }),
        "environ_sizes_get" => HostFunction::new(2, |guest, out| {
            write_sizes(&mut guest.memory, &guest.host.module.variables, out)
        }),
        "environ_get" => HostFunction::new(2, |guest, out| {
            write_strings(&mut guest.memory, &guest.host.module.variables, out)
        }),
        "clock_res_get" => HostFunction::new(2, clock_res_get),
        "clock_time_get" => HostFunction::new(3, clock_time_get),
        "random_get" => HostFunction::new(2, random_get),
        "fd_write" => HostFunction::new(4, fd_write),
        "poll_oneoff" => HostFunction::new(4, poll_oneoff),
        "sched_yield" => HostFunction::new(0, |_, _| Ok(SUCCESS)),
        "proc_exit" => HostFunction::new(1, |_, [status, ..]| Err(Stop::Exited(status))),
        "proc_raise" => HostFunction::new(1, |_, _| Ok(NOT_IMPLEMENTED)),
        _ if needs_descriptor => HostFunction::new(parameters, |_, _| Ok(BAD_DESCRIPTOR)),
        _ => return None,
    })
}

/// Writes the number of `strings`, and their size including a zero after each.
fn write_sizes(
    memory: &mut GuestMemory<'_>,
    strings: &[impl AsRef<str>],
    [count_out, bytes_out, ..]: Arguments,
) -> Result<i32, Stop> {
    let bytes = strings.iter().map(|string| string.as_ref().len() + 1).sum();
    memory.write_size(count_out, strings.len())?;
    memory.write_size(bytes_out, bytes)?;
    Ok(SUCCESS)
}

/// Writes `strings` to a buffer with a zero after each, and their addresses to an array.
fn write_strings(
    memory: &mut GuestMemory<'_>,
    strings: &[impl AsRef<str>],
    [pointers, mut buffer, ..]: Arguments,
) -> Result<i32, Stop> {
    for (index, string) in strings.iter().enumerate() {
        let terminated = format!("{}\0", string.as_ref());
        memory.write_size(pointers + POINTER_BYTES * index, buffer)?;
        memory.write(buffer, terminated.as_bytes())?;
        buffer += terminated.len();
    }
    Ok(SUCCESS)
}

fn clock_res_get(guest: &mut Guest<'_>, [_clock, out, ..]: Arguments) -> Result<i32, Stop> {
    let resolution_ns = 1_u64;
    guest.memory.write(out, &resolution_ns.to_le_bytes())?;
    Ok(SUCCESS)
}

fn clock_time_get(
    guest: &mut Guest<'_>,
    [clock, _precision, out, ..]: Arguments,
) -> Result<i32, Stop> {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let now_ns = if clock == REALTIME_CLOCK {
        UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64
    } else {
        // Go rejects the time 0.
        (START.elapsed().as_nanos() as u64 + 1).saturating_add(guest.host.slept_ns)
    };

    guest.memory.write(out, &now_ns.to_le_bytes())?;
    Ok(SUCCESS)
}

fn random_get(guest: &mut Guest<'_>, [buffer, length, ..]: Arguments) -> Result<i32, Stop> {
    for chunk in guest
        .memory
        .bytes(buffer, length)?
        .chunks_mut(RANDOM_CHUNK_BYTES)
    {
        let random = tailwater_security::random_bytes::<RANDOM_CHUNK_BYTES>();
        chunk.copy_from_slice(&random[..chunk.len()]);
    }
    Ok(SUCCESS)
}

/// Adds what the guest writes to its standard output or standard error to the log.
fn fd_write(
    guest: &mut Guest<'_>,
    [descriptor, vectors, count, out, ..]: Arguments,
) -> Result<i32, Stop> {
    if !matches!(descriptor, STDOUT | STDERR) {
        return Ok(BAD_DESCRIPTOR);
    }

    // Each vector is an address and a length.
    let mut written = 0;
    for index in 0..count.min(VECTORS_MAX) {
        let vector = vectors + index * 2 * POINTER_BYTES;
        let address = guest.memory.read_size(vector)?;
        let length = guest.memory.read_size(vector + POINTER_BYTES)?;
        guest.host.log(guest.memory.bytes(address, length)?);
        written += length;
    }

    guest.memory.write_size(out, written)?;
    Ok(SUCCESS)
}

/// Reports every subscription as ready. A timeout advances the monotonic clock, so that a sleeping
/// guest delays nothing.
fn poll_oneoff(
    guest: &mut Guest<'_>,
    [subscriptions, events, count, out, ..]: Arguments,
) -> Result<i32, Stop> {
    // The sizes of WASI's structs `subscription` and `event`, and the offsets of their fields. Both
    // begin with eight bytes of user data.
    const SUBSCRIPTION_BYTES: usize = 48;
    const SUBSCRIPTION_KIND: usize = 8;
    const SUBSCRIPTION_TIMEOUT: usize = 24;
    const SUBSCRIPTION_IS_ABSOLUTE: usize = 40;
    const EVENT_BYTES: usize = 32;
    const EVENT_KIND: usize = 10;
    const KIND_CLOCK: u8 = 0;

    if count > VECTORS_MAX {
        return Ok(INVALID_ARGUMENT);
    }

    for index in 0..count {
        let subscription = subscriptions + index * SUBSCRIPTION_BYTES;
        let user_data: [u8; 8] = guest.memory.read(subscription)?;
        let [kind] = guest.memory.read(subscription + SUBSCRIPTION_KIND)?;
        let [is_absolute] = guest.memory.read(subscription + SUBSCRIPTION_IS_ABSOLUTE)?;
        if kind == KIND_CLOCK && is_absolute == 0 {
            let timeout = guest.memory.read(subscription + SUBSCRIPTION_TIMEOUT)?;
            guest.host.slept_ns = guest
                .host
                .slept_ns
                .saturating_add(u64::from_le_bytes(timeout));
        }

        let mut event = [0; EVENT_BYTES];
        event[..user_data.len()].copy_from_slice(&user_data);
        event[EVENT_KIND] = kind;
        guest.memory.write(events + index * EVENT_BYTES, &event)?;
    }

    guest.memory.write_size(out, count)?;
    Ok(SUCCESS)
}
