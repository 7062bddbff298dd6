//! Converts Rust errors and panics to what a C caller sees.
//!
//! Each exported function that can fail runs its body through [`catch`]. That turns a failure into
//! a [`TailwaterStatus`], and stores its message in a thread-local for `tailwater_last_error`, much
//! like `errno`.

use std::cell::RefCell;
use std::ffi::{CString, c_char};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The result of a call. For any value but `TAILWATER_STATUS_OK`, `tailwater_last_error` has a
/// message.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TailwaterStatus {
    /// The call succeeded.
    Ok = 0,
    /// An argument or a setting is invalid.
    InvalidArgument = 1,
    /// The broker did not start, for example because its address or data directory is in use.
    StartFailed = 2,
    /// The broker is a cluster node that has not joined its cluster yet, or is fenced.
    NotReady = 3,
    /// The broker has stopped after a fatal error. Free the handle with `tailwater_stop`.
    Failed = 4,
    /// The broker rejected a request, or did not respond in time.
    RequestFailed = 5,
    /// The library has a bug.
    Panicked = 6,
}

/// A failed call.
#[derive(Debug)]
pub(crate) struct CallError {
    status: TailwaterStatus,
    message: String,
}

impl CallError {
    pub(crate) fn invalid(message: String) -> Self {
        let status = TailwaterStatus::InvalidArgument;
        Self { status, message }
    }

    pub(crate) fn null(name: &str) -> Self {
        Self::invalid(format!("{name} must not be NULL"))
    }
}

impl From<tailwater::Error> for CallError {
    fn from(error: tailwater::Error) -> Self {
        let status = match error {
            tailwater::Error::Settings(_) => TailwaterStatus::InvalidArgument,
            tailwater::Error::Start(_) => TailwaterStatus::StartFailed,
            tailwater::Error::NotReady => TailwaterStatus::NotReady,
            _ => TailwaterStatus::Failed,
        };
        let message = error.to_string();
        Self { status, message }
    }
}

impl From<tailwater::client::Error> for CallError {
    fn from(error: tailwater::client::Error) -> Self {
        let status = TailwaterStatus::RequestFailed;
        let message = error.to_string();
        Self { status, message }
    }
}

thread_local! {
    static LAST_MESSAGE: RefCell<CString> = RefCell::default();
}

/// Runs `call`. If it fails or panics, stores the message for this thread and returns the status.
pub(crate) fn catch<T>(call: impl FnOnce() -> Result<T, CallError>) -> Result<T, TailwaterStatus> {
    let error = match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => error,
        Err(payload) => {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
            CallError {
                status: TailwaterStatus::Panicked,
                message: format!("panic: {}", text.unwrap_or("(no message)")),
            }
        }
    };

    let message = CString::new(error.message.replace('\0', " ")).unwrap_or_default();
    // The thread-local is gone if the caller is an `atexit` handler or a thread destructor.
    let _stored = LAST_MESSAGE.try_with(|last| last.replace(message));
    Err(error.status)
}

/// Like [`catch`], for a call without a value.
pub(crate) fn status(call: impl FnOnce() -> Result<(), CallError>) -> TailwaterStatus {
    catch(call).err().unwrap_or(TailwaterStatus::Ok)
}

/// Returns the message that [`catch`] last stored on this thread.
pub(crate) fn last_message() -> *const c_char {
    let last = LAST_MESSAGE.try_with(|last| last.borrow().as_ptr());
    last.unwrap_or(c"".as_ptr())
}
