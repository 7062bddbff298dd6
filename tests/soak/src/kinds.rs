//! The behaviors of hostile connections.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::LazyLock;

use tailwater_client::security::tls::ClientTls;
use tailwater_kit::raw::Numbers;

use crate::frames::{self, HOSTILE, LARGE};

/// One kind of hostile behavior.
pub(crate) struct HostileBehavior {
    pub(crate) name: &'static str,
    /// Whether the connection goes to the TLS listener.
    pub(crate) encrypted: bool,
    /// Returns the bytes that the connection with the given number sends, once or repeatedly.
    pub(crate) script: fn(u64) -> Vec<u8>,
    /// Performs one step. An error means that the broker closed the connection.
    pub(crate) step: fn(&mut HostileConnection) -> io::Result<StepResult>,
}

/// The result of one step.
#[derive(Debug, Default)]
pub(crate) struct StepResult {
    pub(crate) sent: usize,
    pub(crate) received: usize,
    /// Whether the client now closes the connection.
    pub(crate) disconnects: bool,
}

/// One hostile connection.
pub(crate) struct HostileConnection {
    stream: TcpStream,
    script: Vec<u8>,
    /// Bytes of the script that have been sent.
    at: usize,
    steps: u32,
    numbers: Numbers,
}

impl HostileConnection {
    pub(crate) fn new(stream: TcpStream, number: u64, script: Vec<u8>) -> Self {
        Self {
            stream,
            script,
            at: 0,
            steps: 0,
            numbers: Numbers(number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
        }
    }

    /// Sends up to `most` bytes of the script, as far as the socket accepts them.
    fn send(&mut self, most: usize) -> io::Result<usize> {
        let end = self.script.len().min(self.at.saturating_add(most));
        if self.at == end {
            return Ok(0);
        }
        let sent = none_if_full(self.stream.write(&self.script[self.at..end]))?.unwrap_or(0);
        self.at += sent;
        Ok(sent)
    }

    /// Sends like [`HostileConnection::send`], but restarts the script when it ends.
    fn send_again(&mut self, most: usize) -> io::Result<usize> {
        if self.at == self.script.len() {
            self.at = 0;
        }
        self.send(most)
    }

    /// Reads up to `most` bytes. Fails at end of stream.
    fn read(&mut self, most: usize) -> io::Result<usize> {
        let mut bytes = [0; 16 * 1024];
        let most = most.min(bytes.len());
        match none_if_full(self.stream.read(&mut bytes[..most]))? {
            Some(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Some(count) => Ok(count),
            None => Ok(0),
        }
    }

    /// Fails if the broker has closed the connection. Consumes no data.
    fn check_open(&self) -> io::Result<()> {
        match none_if_full(self.stream.peek(&mut [0]))? {
            Some(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

/// Maps "would block" and "not connected yet" to `None`.
fn none_if_full(moved: io::Result<usize>) -> io::Result<Option<usize>> {
    match moved {
        Ok(count) => Ok(Some(count)),
        Err(error) => match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::NotConnected => Ok(None),
            _ => Err(error),
        },
    }
}

/// A TLS ClientHello.
static HELLO: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let config = ClientTls::default()
        .load()
        .expect("the default TLS config loads");
    let name = "localhost".try_into().expect("a valid server name");
    let mut client = rustls::ClientConnection::new(config, name).expect("a valid TLS config");
    let mut hello = Vec::new();
    client
        .write_tls(&mut hello)
        .expect("writing to a Vec cannot fail");
    hello
});

/// All hostile behaviors.
pub(crate) const BEHAVIORS: &[HostileBehavior] = &[
    HostileBehavior {
        name: "slow readers, one byte at a time",
        encrypted: false,
        script: |number| large_fetches(number, 4),
        step: |member| {
            let sent = member.send_again(usize::MAX)?;
            Ok(step_result(sent, member.read(1)?))
        },
    },
    HostileBehavior {
        name: "pipelining, never reading",
        encrypted: false,
        script: |number| large_fetches(number, 20),
        step: |member| {
            member.check_open()?;
            Ok(step_result(member.send_again(usize::MAX)?, 0))
        },
    },
    HostileBehavior {
        name: "metadata for all topics, never reading",
        encrypted: false,
        script: |_| frames::metadata().repeat(200),
        step: |member| {
            member.check_open()?;
            Ok(step_result(member.send_again(usize::MAX)?, 0))
        },
    },
    HostileBehavior {
        name: "slow writers, one byte at a time",
        encrypted: false,
        script: |_| frames::produce(HOSTILE, 0, &frames::batch(&[1; 20_000], None)),
        step: |member| Ok(step_result(member.send_again(1)?, member.read(64)?)),
    },
    HostileBehavior {
        name: "half open, 0 to 3 bytes",
        encrypted: false,
        script: |number| vec![0; usize::try_from(number % 4).unwrap_or(0)],
        step: |member| Ok(step_result(member.send(3)?, member.read(64)?)),
    },
    HostileBehavior {
        name: "giant frames, truncated",
        encrypted: false,
        script: giant,
        step: |member| Ok(step_result(member.send(usize::MAX)?, member.read(64)?)),
    },
    HostileBehavior {
        name: "flood of tiny frames",
        encrypted: false,
        script: |_| frames::api_versions().repeat(1000),
        step: |member| {
            let sent = member.send_again(2000)?;
            Ok(step_result(sent, member.read(usize::MAX)?))
        },
    },
    HostileBehavior {
        name: "random bytes",
        encrypted: false,
        script: |_| Vec::new(),
        step: |member| {
            let count = member.numbers.below(300) as usize + 1;
            member.script = member.numbers.bytes(count);
            member.at = 0;
            let sent = member.send(usize::MAX)?;
            Ok(step_result(sent, member.read(usize::MAX)?))
        },
    },
    HostileBehavior {
        name: "garbage batches",
        encrypted: false,
        script: garbage,
        step: |member| {
            let sent = member.send_again(4000)?;
            Ok(step_result(sent, member.read(usize::MAX)?))
        },
    },
    HostileBehavior {
        name: "partial TLS handshakes, one byte at a time",
        encrypted: true,
        script: |_| HELLO[..HELLO.len() / 2].to_vec(),
        step: |member| Ok(step_result(member.send(1)?, member.read(64)?)),
    },
    HostileBehavior {
        name: "flood of unfinished TLS handshakes",
        encrypted: true,
        script: |_| HELLO.clone(),
        step: |member| {
            member.steps += 1;
            Ok(StepResult {
                sent: member.send(usize::MAX)?,
                received: member.read(usize::MAX)?,
                disconnects: member.steps > 5,
            })
        },
    },
    HostileBehavior {
        name: "plaintext on the TLS listener",
        encrypted: true,
        script: |_| frames::api_versions().repeat(10),
        step: |member| {
            Ok(step_result(
                member.send_again(usize::MAX)?,
                member.read(64)?,
            ))
        },
    },
    HostileBehavior {
        name: "flood of connects",
        encrypted: false,
        script: |_| Vec::new(),
        step: |member| {
            member.steps += 1;
            Ok(StepResult {
                disconnects: member.steps > 2,
                ..StepResult::default()
            })
        },
    },
];

fn step_result(sent: usize, received: usize) -> StepResult {
    StepResult {
        sent,
        received,
        disconnects: false,
    }
}

fn large_fetches(number: u64, count: u64) -> Vec<u8> {
    let fetch = |ask: u64| {
        let offset = i64::try_from((number * 7 + ask * 3) % 20).unwrap_or(0);
        frames::fetch(LARGE, i32::from(number % 2 == 1), offset, 0)
    };
    (0..count).flat_map(fetch).collect()
}

/// Builds a frame with an invalid length prefix, or with a large valid one and only the start of
/// the body.
fn giant(number: u64) -> Vec<u8> {
    let lengths = [100 << 20, i32::MAX, -1, 10 << 20, 1 << 20];
    let length = lengths[usize::try_from(number % 5).unwrap_or(0)];
    let sent = [1, 5_000, 20_000, 100_000][usize::try_from(number % 4).unwrap_or(0)];
    [&length.to_be_bytes()[..], &vec![0; sent]].concat()
}

/// Builds a produce request whose batch has a wrong checksum or magic byte, or is truncated.
fn garbage(number: u64) -> Vec<u8> {
    let mut batch = frames::batch(&[3; 1000], None);
    match number % 3 {
        0 => batch[17] ^= 1,
        1 => batch[16] = 9,
        _ => batch.truncate(900),
    }
    frames::produce(HOSTILE, i32::from(number % 2 == 1), &batch)
}
