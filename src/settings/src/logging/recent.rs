//! The end of the log, which is kept in memory for `tailwater bundle`.

use std::collections::VecDeque;
use std::io;
use std::sync::{Mutex, PoisonError};

/// Beyond this size, the oldest lines are evicted.
const BYTES_MAX: usize = 1 << 20;
/// Longer lines are truncated.
const LINE_BYTES_MAX: usize = 8 << 10;

/// The last MiB of the log.
#[derive(Debug, Default)]
pub struct RecentLines(Mutex<Buffer>);

#[derive(Debug, Default)]
struct Buffer {
    lines: VecDeque<String>,
    bytes: usize,
}

impl RecentLines {
    /// Returns the lines, oldest first.
    pub fn to_vec(&self) -> Vec<String> {
        let buffer = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        buffer.lines.iter().cloned().collect()
    }
}

/// Each write is one line.
impl io::Write for &RecentLines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let kept = bytes[..bytes.len().min(LINE_BYTES_MAX)].trim_ascii_end();
        let line = String::from_utf8_lossy(kept).into_owned();

        let mut buffer = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        buffer.bytes += line.len();
        buffer.lines.push_back(line);

        while buffer.bytes > BYTES_MAX
            && let Some(oldest) = buffer.lines.pop_front()
        {
            buffer.bytes -= oldest.len();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn truncates_long_lines_and_evicts_the_oldest() {
        let recent = RecentLines::default();
        for number in 0..200 {
            (&recent)
                .write_all(format!("{number:x<10000}\n").as_bytes())
                .unwrap();
        }
        let lines = recent.to_vec();
        assert_eq!(lines.len(), BYTES_MAX / LINE_BYTES_MAX);
        assert!(lines.last().unwrap().starts_with("199x"));
    }
}
