//! A hash over all events in order, used to check that two runs are identical.

/// A running 64-bit hash of the simulation's steps. Not cryptographic; it only has to detect
/// differences.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    hash: u64,
    steps: u64,
}

const MULTIPLIER: u64 = 0x9fb2_1c65_1e98_df25;

/// The kind of a traced step. The numbers are part of the hash.
#[derive(Clone, Copy)]
pub(crate) enum TraceKind {
    TaskPoll = 1,
    IoStart = 2,
    IoCompletion = 3,
    Timer = 4,
    ProcessExit = 5,
    PowerLoss = 6,
    Delivery = 7,
    ConnectAttempt = 8,
    ConnectResult = 9,
    ConnectionForgotten = 10,
    StagingWrite = 11,
}

impl Trace {
    /// Mixes a number into the hash.
    pub(crate) fn word(&mut self, word: u64) {
        self.hash = (self.hash.rotate_left(23) ^ word).wrapping_mul(MULTIPLIER);
        self.hash ^= self.hash >> 29;
    }

    /// Mixes a byte string into the hash.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.word(bytes.len() as u64);
        // Every byte of every I/O passes through here, so use a checksum that is fast even if this
        // crate is unoptimized.
        self.word(u64::from(crc32fast::hash(bytes)));
    }

    /// Records the start of a step: its kind, its time and the id of its subject.
    pub(crate) fn step(&mut self, kind: TraceKind, at: u64, subject: u64) {
        self.steps += 1;
        self.word(kind as u64);
        self.word(at);
        self.word(subject);
    }

    pub(crate) fn steps(&self) -> u64 {
        self.steps
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }
}
