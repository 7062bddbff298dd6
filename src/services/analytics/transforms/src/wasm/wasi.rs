//! WASI preview 1: variables, clocks, random numbers and a log. No function opens a file or a
//! socket.

use std::sync::{Arc, LazyLock};
use std::time::{Instant, UNIX_EPOCH};

use wasmi::Error;

use super::host::{Arguments, Guest, HostFunction};

const SUCCESS: i32 = 0;
const BAD_DESCRIPTOR: i32 = 8;
const INVALID_ARGUMENT: i32 = 28;
const NOT_IMPLEMENTED: i32 = 52;
const REALTIME_CLOCK: usize = 0;
const PROGRAM_NAME: [&str; 1] = ["transform"];
/// Maximum buffers of a write, and subscriptions of a poll.
const VECTORS_MAX: usize = 1024;

pub(super) fn function(name: &str, parameters: usize) -> Option<HostFunction> {
    Some(match name {
        "args_sizes_get" => (2, |guest, out| write_sizes(guest, &PROGRAM_NAME, out)),
        "args_get" => (2, |guest, out| write_strings(guest, &PROGRAM_NAME, out)),
        "environ_sizes_get" => (2, |guest, out| {
            write_sizes(guest, &Arc::clone(&guest.host.settings).variables, out)
        }),
        "environ_get" => (2, |guest, out| {
            write_strings(guest, &Arc::clone(&guest.host.settings).variables, out)
        }),
        "clock_res_get" => (2, |guest, [_, out, ..]| {
            guest.write(out, &1_u64.to_le_bytes()).map(|()| SUCCESS)
        }),
        "clock_time_get" => (3, |guest, [clock, _, out, ..]| {
            guest
                .write(out, &now_ns(guest, clock).to_le_bytes())
                .map(|()| SUCCESS)
        }),
        "random_get" => (2, |guest, [buffer, length, ..]| {
            for chunk in guest.bytes(buffer, length)?.chunks_mut(256) {
                chunk.copy_from_slice(&tailwater_security::random_bytes::<256>()[..chunk.len()]);
            }
            Ok(SUCCESS)
        }),
        "fd_write" => (4, write),
        "poll_oneoff" => (4, poll),
        "sched_yield" => (0, |_, _| Ok(SUCCESS)),
        "proc_exit" => (1, |_, [status, ..]| {
            Err(Error::new(format!("it exited with status {status}")))
        }),
        "proc_raise" => (1, |_, _| Ok(NOT_IMPLEMENTED)),
        _ if ["fd_", "path_", "sock_"]
            .iter()
            .any(|prefix| name.starts_with(prefix)) =>
        {
            (parameters, |_, _| Ok(BAD_DESCRIPTOR))
        }
        _ => return None,
    })
}

fn now_ns(guest: &Guest<'_>, clock: usize) -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    match clock {
        REALTIME_CLOCK => UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64,
        // Go rejects the time 0.
        _ => (START.elapsed().as_nanos() as u64 + 1).saturating_add(guest.host.slept_ns),
    }
}

fn write_sizes(
    guest: &mut Guest<'_>,
    strings: &[impl AsRef<str>],
    [count, bytes, ..]: Arguments,
) -> Result<i32, Error> {
    guest.write_size(count, strings.len())?;
    guest
        .write_size(
            bytes,
            strings.iter().map(|string| string.as_ref().len() + 1).sum(),
        )
        .map(|()| SUCCESS)
}

fn write_strings(
    guest: &mut Guest<'_>,
    strings: &[impl AsRef<str>],
    [pointers, mut buffer, ..]: Arguments,
) -> Result<i32, Error> {
    for (index, text) in strings
        .iter()
        .map(|string| format!("{}\0", string.as_ref()))
        .enumerate()
    {
        guest.write_size(pointers + 4 * index, buffer)?;
        guest.write(buffer, text.as_bytes())?;
        buffer += text.len();
    }
    Ok(SUCCESS)
}

fn write(
    guest: &mut Guest<'_>,
    [descriptor, vectors, count, out, ..]: Arguments,
) -> Result<i32, Error> {
    if !matches!(descriptor, 1 | 2) {
        return Ok(BAD_DESCRIPTOR);
    }
    let mut written = 0;
    for vector in (vectors..).step_by(8).take(count.min(VECTORS_MAX)) {
        let [address, length] = [guest.read(vector)?, guest.read(vector + 4)?]
            .map(|bytes| u32::from_le_bytes(bytes) as usize);
        guest.log(address, length)?;
        written += length;
    }
    guest.write_size(out, written).map(|()| SUCCESS)
}

/// Reports every subscription as ready. A timeout advances the monotonic clock, so that a sleeping
/// guest delays nothing.
fn poll(
    guest: &mut Guest<'_>,
    [subscriptions, events, count, out, ..]: Arguments,
) -> Result<i32, Error> {
    const SUBSCRIPTION_BYTES: usize = 48;
    const EVENT_BYTES: usize = 32;
    if count > VECTORS_MAX {
        return Ok(INVALID_ARGUMENT);
    }
    for index in 0..count {
        let at = subscriptions + index * SUBSCRIPTION_BYTES;
        let (user_data, [kind], timeout, [is_absolute]) = (
            guest.read::<8>(at)?,
            guest.read(at + 8)?,
            guest.read(at + 24)?,
            guest.read(at + 40)?,
        );
        if (kind, is_absolute) == (0, 0) {
            guest.host.slept_ns = guest
                .host
                .slept_ns
                .saturating_add(u64::from_le_bytes(timeout));
        }
        let mut event = [&user_data[..], &[0, 0, kind]].concat();
        event.resize(EVENT_BYTES, 0);
        guest.write(events + index * EVENT_BYTES, &event)?;
    }
    guest.write_size(out, count).map(|()| SUCCESS)
}
