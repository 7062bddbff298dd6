//! Reads a master key from a file, an environment variable or a command.
//!
//! Errors never repeat the source, because the user may have put the key itself there, or a token
//! in the command.

use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tailwater_encryption::{EncryptionError, MasterKey, Zeroizing};

/// Limit on the text of a key. Anything after it is not read.
const TEXT_BYTES_MAX: usize = 1024;

/// Time after which a key command is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const COMMAND_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The reason why a master key cannot be loaded. It quotes neither the key nor its source.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeySourceError {
    #[error("expected file:PATH, env:VARIABLE or command:COMMAND")]
    UnknownKind,
    #[error("cannot read the key file: {0}")]
    File(io::Error),
    #[error("the environment variable with the key is not set")]
    MissingVariable,
    #[error("the key command failed: {0}")]
    Command(io::Error),
    #[error(transparent)]
    InvalidKey(#[from] EncryptionError),
}

/// The parsed value of `encryption-key`.
pub(super) enum KeySource<'a> {
    File(&'a str),
    Environment(&'a str),
    /// A shell command that prints the key.
    Command(&'a str),
}

impl<'a> KeySource<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, KeySourceError> {
        match text.split_once(':') {
            Some(("file", path)) => Ok(Self::File(path)),
            Some(("env", name)) => Ok(Self::Environment(name)),
            Some(("command", line)) => Ok(Self::Command(line)),
            _ => Err(KeySourceError::UnknownKind),
        }
    }

    pub(super) fn load(&self) -> Result<MasterKey, KeySourceError> {
        let text = match self {
            Self::File(path) => std::fs::File::open(path)
                .and_then(read_text)
                .map_err(KeySourceError::File)?,
            Self::Environment(name) => std::env::var_os(name)
                .map(|value| Zeroizing::new(value.into_vec()))
                .ok_or(KeySourceError::MissingVariable)?,
            Self::Command(line) => run(line, COMMAND_TIMEOUT).map_err(KeySourceError::Command)?,
        };
        Ok(MasterKey::parse(&text)?)
    }
}

fn read_text(from: impl Read) -> io::Result<Zeroizing<Vec<u8>>> {
    // Allocate the whole buffer at once, because growing it would leave copies of the key behind.
    let mut text = Zeroizing::new(Vec::with_capacity(TEXT_BYTES_MAX));
    from.take(TEXT_BYTES_MAX as u64).read_to_end(&mut text)?;
    Ok(text)
}

/// Runs a shell command and returns its standard output. It shares this process's standard error.
fn run(line: &str, timeout: Duration) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut child = Command::new("/bin/sh")
        .args(["-c", line])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run /bin/sh: {error}")))?;

    // Read on another thread, so that this one can enforce the timeout.
    let stdout = child.stdout.take().expect("it is piped");
    let reader = std::thread::Builder::new().spawn(|| read_text(stdout))?;
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        match child.try_wait()? {
            Some(status) if !status.success() => return Err(io::Error::other(status.to_string())),
            Some(_) if reader.is_finished() => {
                return reader.join().expect("reading does not panic");
            }
            _ => std::thread::sleep(COMMAND_POLL_INTERVAL),
        }
    }

    child.kill()?;
    child.wait()?;
    Err(io::Error::other(format!(
        "it did not finish within {timeout:?}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kills_command_at_timeout() {
        let error = run("exec sleep 600", Duration::from_millis(20)).unwrap_err();
        assert!(error.to_string().contains("did not finish"), "{error}");
    }
}
