//! A hash over all events in order, used to check that two runs are identical.

/// A running 64-bit hash of the simulation's steps. Not cryptographic; it only has to detect differences.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    hash: u64,
    steps: u64,
}

const MULTIPLIER: u64 = 0x9fb2_1c65_1e98_df25;

impl Trace {
    pub(crate) fn word(&mut self, word: u64) {
        self.hash = (self.hash.rotate_left(23) ^ word).wrapping_mul(MULTIPLIER);
        self.hash ^= self.hash >> 29;
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.word(bytes.len() as u64);
        // This sees every byte of every I/O. The checksum is fast even if this crate is unoptimized.
        self.word(u64::from(crc32fast::hash(bytes)));
    }

    /// Records the start of a step: its kind, its time and the id of its subject.
    pub(crate) fn step(&mut self, kind: u64, at: u64, subject: u64) {
        self.steps += 1;
        self.word(kind);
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
