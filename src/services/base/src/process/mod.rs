//! Worker processes, for untrusted work that cannot be bounded in the services' own process.
//!
//! A library can allocate without limit, overflow the stack, or compute without ever checking for
//! cancellation. In a separate process, the kernel limits its memory, a crash harms nothing else,
//! and a kill ends the computation.
//!
//! `pool` is the service's side, and `child` the worker's. Both are the same binary. A message
//! between them is a 32-bit big-endian length and a CBOR value.

mod child;
mod credentials;
mod pool;

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::child::WorkerChannel;
pub use self::credentials::WorkerCredentials;
pub use self::pool::{ProcessPool, WorkerExit, WorkerProcess, WorkerReceiver, WorkerSender};

/// The largest message, which bounds the memory that a worker takes in the service's process.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

fn too_large() -> io::Error {
    let reason = format!("a part of the result exceeds the limit of {MESSAGE_BYTES_MAX} bytes");
    io::Error::new(io::ErrorKind::OutOfMemory, reason)
}

/// Returns a message with its length.
fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; 4];
    ciborium::into_writer(message, &mut bytes).map_err(io::Error::other)?;
    let length = bytes.len() - 4;
    if length > MESSAGE_BYTES_MAX {
        return Err(too_large());
    }
    bytes[..4].copy_from_slice(&(length as u32).to_be_bytes());
    Ok(bytes)
}

/// Returns a buffer for the message that has this length prefix.
fn buffer(prefix: [u8; 4]) -> io::Result<Vec<u8>> {
    match u32::from_be_bytes(prefix) as usize {
        length @ ..=MESSAGE_BYTES_MAX => Ok(vec![0; length]),
        _ => Err(too_large()),
    }
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    ciborium::from_reader(bytes).map_err(io::Error::other)
}
