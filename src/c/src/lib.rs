//! The C library `libtailwater`: starts an embedded broker, and produces and fetches single
//! records.
//!
//! The comments of public items become `include/tailwater.h`, so they are written for C
//! programmers.
//!
//! Invariant: no panic leaves an exported function; each runs its body through `error::catch`.

mod broker;
mod error;
mod records;
#[cfg(test)]
mod tests;

use std::ffi::{CStr, c_char};
use std::mem::MaybeUninit;
use std::ptr::{null, null_mut};
use std::time::Duration;

pub use broker::TailwaterBroker;
pub use error::TailwaterStatus;
use error::{CallError, catch, status};
use records::OwnedRecords;
pub use records::{TailwaterBytes, TailwaterRecord, TailwaterRecords};

/// A configuration key and its value, both NUL-terminated UTF-8. `tailwater config --example` lists
/// the keys.
#[repr(C)]
#[derive(Debug)]
pub struct TailwaterSetting {
    /// The key, such as "in-memory", "data-dir" or "num.partitions".
    pub key: *const c_char,
    /// The value.
    pub value: *const c_char,
}

/// Starts a broker and stores its handle in `*broker`, or NULL on failure. Blocks until the broker
/// accepts clients.
///
/// The settings must include "data-dir", or "in-memory" with the value "true". By default the
/// broker listens on a free port of 127.0.0.1, with one shard and 256 MiB of memory.
///
/// # Safety
/// `settings` must point to `count` settings, and `broker` must be writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tailwater_start(
    settings: *const TailwaterSetting,
    count: usize,
    broker: *mut *mut TailwaterBroker,
) -> TailwaterStatus {
    status(|| {
        // SAFETY: the caller passes a writable pointer or null.
        let out = unsafe { output(broker, "broker") }?.write(null_mut());

        let settings: &[TailwaterSetting] = if count == 0 {
            &[]
        } else if settings.is_null() {
            return Err(CallError::null("settings"));
        } else {
            // SAFETY: the caller passes `count` settings.
            unsafe { std::slice::from_raw_parts(settings, count) }
        };

        let mut builder = tailwater::Broker::builder();
        for setting in settings {
            // SAFETY: the caller passes a NUL-terminated string or null.
            let key = unsafe { text(setting.key, "a setting's key") }?;
            // SAFETY: as for the key.
            let value = unsafe { text(setting.value, "a setting's value") }?;
            builder = builder.set(key, value);
        }

        *out = Box::into_raw(Box::new(TailwaterBroker::new(builder.start()?)));
        Ok(())
    })
}

/// Returns the broker's "HOST:PORT", for use as `bootstrap.servers`. The string is valid until
/// `tailwater_stop`. Returns NULL if `broker` is NULL.
///
/// # Safety
/// `broker` must be a handle that has not been stopped.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tailwater_address(broker: *const TailwaterBroker) -> *const c_char {
    // SAFETY: the caller passes a live handle or null.
    let address = catch(|| Ok(unsafe { handle(broker) }?.address().as_ptr()));
    address.unwrap_or(null())
}

/// Returns `TAILWATER_STATUS_OK` if the broker is serving clients. Never blocks.
///
/// # Safety
/// `broker` must be a handle that has not been stopped.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tailwater_health(broker: *const TailwaterBroker) -> TailwaterStatus {
    // SAFETY: the caller passes a live handle or null.
    status(|| unsafe { handle(broker) }?.health())
}

/// Appends one record to a partition with acks=all, and stores its offset in `*offset` unless that
/// is NULL. A missing topic is created if `auto.create.topics.enable` allows it.
///
/// Retries for up to 10 seconds. After a failure, the record may or may not have been written.
///
/// # Safety
/// `broker` must be a handle that has not been stopped, `topic` NUL-terminated, and `key` and
/// `value` readable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tailwater_produce(
    broker: *const TailwaterBroker,
    topic: *const c_char,
    partition: i32,
    key: TailwaterBytes,
    value: TailwaterBytes,
    offset: *mut i64,
) -> TailwaterStatus {
    status(|| {
        // SAFETY: the caller passes a live handle or null.
        let broker = unsafe { handle(broker) }?;
        // SAFETY: the caller passes a NUL-terminated string or null.
        let topic = unsafe { text(topic, "topic") }?;
        // SAFETY: the caller passes readable bytes or null.
        let key = unsafe { key.copy("key") }?;
        // SAFETY: as for the key.
        let value = unsafe { value.copy("value") }?;

        let appended = broker.produce(topic, partition, key, value)?;
        if !offset.is_null() {
            // SAFETY: the caller passes a writable pointer, and it is not null.
            unsafe { offset.write(appended) };
        }
        Ok(())
    })
}

/// Reads committed records of a partition from `offset` on, and stores them in `*records`, or NULL
/// on failure. Waits up to `wait_ms` for the first record. The result may be empty, and need not
/// reach the end of the partition: continue from its `next_offset`. Free it with
/// `tailwater_records_free`.
///
/// # Safety
/// `broker` must be a handle that has not been stopped, `topic` NUL-terminated, and `records`
/// writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tailwater_fetch(
    broker: *const TailwaterBroker,
    topic: *const c_char,
    partition: i32,
    offset: i64,
    wait_ms: u32,
    records: *mut *mut TailwaterRecords,
) -> TailwaterStatus {
    status(|| {
        // SAFETY: the caller passes a writable pointer or null.
        let out = unsafe { output(records, "records") }?.write(null_mut());
        // SAFETY: the caller passes a live handle or null.
        let broker = unsafe { handle(broker) }?;
        // SAFETY: the caller passes a NUL-terminated string or null.
        let topic = unsafe { text(topic, "topic") }?;

        let wait = Duration::from_millis(wait_ms.into());
        let fetched = broker.fetch(topic, partition, offset, wait)?;
        *out = OwnedRecords::into_raw(fetched.records, fetched.next_offset);
        Ok(())
    })
}

/// Frees the result of `tailwater_fetch`, which stays valid until then even if the broker stops.
/// Ignores NULL.
///
/// # Safety
/// `records` must come from `tailwater_fetch`, and must not be used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tailwater_records_free(records: *mut TailwaterRecords) {
    status(|| {
        if !records.is_null() {
            // SAFETY: the caller passes a result of `OwnedRecords::into_raw`, once.
            drop(unsafe { OwnedRecords::from_raw(records) });
        }
        Ok(())
    });
}

/// Shuts the broker down gracefully and frees the handle, whatever the result. Returns
/// `TAILWATER_STATUS_FAILED` if the broker had failed. Ignores NULL.
///
/// # Safety
/// `broker` must be a handle that no other thread is using, and must not be used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tailwater_stop(broker: *mut TailwaterBroker) -> TailwaterStatus {
    status(|| {
        if broker.is_null() {
            return Ok(());
        }
        // SAFETY: the caller passes a handle from `tailwater_start`, once, and has no other
        // reference to it.
        unsafe { Box::from_raw(broker) }.stop()
    })
}

/// Returns the message of the last failed call on this thread, or "" if there was none. The string
/// is valid until another call fails on this thread, or the thread exits.
#[unsafe(no_mangle)]
pub extern "C" fn tailwater_last_error() -> *const c_char {
    error::last_message()
}

/// Borrows a handle.
///
/// # Safety
/// `broker` must be null, or a handle that outlives `'a`.
unsafe fn handle<'a>(broker: *const TailwaterBroker) -> Result<&'a TailwaterBroker, CallError> {
    // SAFETY: guaranteed by the caller.
    unsafe { broker.as_ref() }.ok_or_else(|| CallError::null("broker"))
}

/// Borrows the output parameter `name`, which the caller need not have initialized.
///
/// # Safety
/// `out` must be null, or writable for `'a`.
unsafe fn output<'a, T>(out: *mut T, name: &str) -> Result<&'a mut MaybeUninit<T>, CallError> {
    // SAFETY: guaranteed by the caller; `MaybeUninit<T>` has the layout of `T`.
    unsafe { out.cast::<MaybeUninit<T>>().as_mut() }.ok_or_else(|| CallError::null(name))
}

/// Borrows the string parameter `name`.
///
/// # Safety
/// `string` must be null, or NUL-terminated and unchanged for `'a`.
unsafe fn text<'a>(string: *const c_char, name: &str) -> Result<&'a str, CallError> {
    if string.is_null() {
        return Err(CallError::null(name));
    }
    // SAFETY: guaranteed by the caller.
    let string = unsafe { CStr::from_ptr(string) };
    let invalid = |_| CallError::invalid(format!("{name} is not valid UTF-8"));
    string.to_str().map_err(invalid)
}
