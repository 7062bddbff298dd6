//! Record sources for `produce`.
//!
//! [`Input::next`] returns one record at a time. [`Lines`] does its own buffering instead of using
//! a `BufReader`, so that [`Input::may_block`] can tell whether a whole line is available.

use std::fs::File;
use std::io::{IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::Context;
use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, poll};
use tailwater_client::{Record, now_ms};
use tailwater_terminal::{Progress, Usage};

use super::InputFormat;
use crate::escapes::unescape;
use crate::json;
use crate::json::InputRecord;
use crate::tool_properties::ToolProperties;
use tailwater_analytics_api::ValueTemplate;

/// Maximum size of a line or a whole file: above the largest record that fits a broker's default
/// `socket.request.max.bytes`.
const RECORD_BYTES_MAX: usize = 128 << 20;

/// The parts of a line.
#[derive(Debug, PartialEq, Eq)]
struct KeyValue {
    key: Option<Bytes>,
    value: Bytes,
}

/// A source of records.
pub(super) enum Input {
    /// One value, repeated `left` times.
    Same {
        value: Option<Bytes>,
        left: u64,
    },
    /// Values generated from a template.
    ValueTemplate {
        template: ValueTemplate,
        made: u64,
        left: u64,
    },
    Lines(Lines),
}

impl Input {
    /// Starts a progress bar for the whole input, unless that is one record or is being typed.
    pub(super) fn progress(&self) -> Progress {
        match self {
            Input::Same { left, .. } | Input::ValueTemplate { left, .. } if *left > 1 => {
                Progress::count("producing", "records", Some(*left))
            }
            Input::Lines(lines) if !lines.from.as_fd().is_terminal() => match lines.size_bytes {
                Some(size) => Progress::bytes("producing", Some(size)),
                None => Progress::count("producing", "records", None),
            },
            _ => Progress::hidden(),
        }
    }

    /// Returns the position of the bar from [`Input::progress`], after `records` records.
    pub(super) fn position(&self, records: u64) -> u64 {
        match self {
            Input::Lines(lines) if lines.size_bytes.is_some() => lines.consumed_bytes,
            _ => records,
        }
    }

    /// Returns whether reading the next record may block.
    pub(super) fn may_block(&mut self) -> anyhow::Result<bool> {
        match self {
            Input::Same { .. } | Input::ValueTemplate { .. } => Ok(false),
            Input::Lines(lines) => lines.may_block(),
        }
    }

    /// Returns the next record. `common` supplies the default key and headers.
    pub(super) fn next(&mut self, common: &Record) -> anyhow::Result<Option<InputRecord>> {
        let with = |value| InputRecord {
            partition: None,
            record: Record {
                value,
                timestamp: now_ms(),
                ..common.clone()
            },
        };

        match self {
            Input::Same { left: 0, .. } | Input::ValueTemplate { left: 0, .. } => Ok(None),
            Input::Same { value, left } => {
                *left -= 1;
                Ok(Some(with(value.clone())))
            }
            Input::ValueTemplate {
                template,
                made,
                left,
            } => {
                let value = template.render(*made);
                *made += 1;
                *left -= 1;
                Ok(Some(with(Some(value.into()))))
            }
            Input::Lines(lines) => lines.next(common),
        }
    }
}

/// Standard input or a file, on which `poll` can tell whether a read would block.
trait Source: Read + AsFd {}

impl<T: Read + AsFd> Source for T {}

/// Opens `file`, or standard input.
fn open(file: Option<&Path>) -> anyhow::Result<Box<dyn Source>> {
    Ok(match file {
        Some(path) => Box::new(File::open(path).with_context(|| path.display().to_string())?),
        None => Box::new(std::io::stdin()),
    })
}

/// Reads all of `file`, or of standard input, as one value.
pub(super) fn read_whole(file: Option<&Path>) -> anyhow::Result<Bytes> {
    let mut value = Vec::new();
    let mut limited = open(file)?.take(RECORD_BYTES_MAX as u64 + 1);
    limited
        .read_to_end(&mut value)
        .context("cannot read the input")?;
    anyhow::ensure!(
        value.len() <= RECORD_BYTES_MAX,
        "the input exceeds the limit of {RECORD_BYTES_MAX} bytes for one record"
    );
    Ok(value.into())
}

/// Records read from a stream, one per line.
pub(super) struct Lines {
    from: Box<dyn Source>,
    input_format: InputFormat,
    format: Option<LineFormat>,
    /// The number of lines that `--count` still allows.
    left: u64,
    /// The size of the input, if it is a regular file that will be read to its end.
    size_bytes: Option<u64>,
    /// The size of the lines read so far.
    consumed_bytes: u64,
    /// The 1-based number of the last line read.
    number: u64,
    /// Buffered input. Bytes before `at` are consumed, and there is no newline between `at` and
    /// `seen`.
    buffer: Vec<u8>,
    at: usize,
    seen: usize,
    at_eof: bool,
}

impl Lines {
    pub(super) fn open(
        file: Option<&Path>,
        input_format: InputFormat,
        format: Option<LineFormat>,
        count: Option<u64>,
    ) -> anyhow::Result<Self> {
        let from = open(file)?;
        let metadata = File::from(from.as_fd().try_clone_to_owned()?).metadata()?;
        Ok(Self {
            from,
            size_bytes: (metadata.is_file() && count.is_none()).then_some(metadata.len()),
            consumed_bytes: 0,
            input_format,
            format,
            left: count.unwrap_or(u64::MAX),
            number: 0,
            buffer: Vec::new(),
            at: 0,
            seen: 0,
            at_eof: false,
        })
    }

    /// Returns whether reading the rest of the next line would block.
    fn may_block(&mut self) -> anyhow::Result<bool> {
        while !self.at_eof && self.end().is_none() {
            // Poll with a zero timeout, and read whatever is ready.
            let mut fds = [PollFd::from_borrowed_fd(self.from.as_fd(), PollFlags::IN)];
            let now = rustix::event::Timespec {
                tv_sec: 0,
                tv_nsec: 0,
            };
            if matches!(poll(&mut fds, Some(&now)), Ok(0)) {
                return Ok(true);
            }
            self.read()?;
        }
        Ok(false)
    }

    /// Returns the position of the next newline, if it is in the buffer.
    fn end(&mut self) -> Option<usize> {
        let from = self.seen.max(self.at);
        let unseen = self.buffer.get(from..).unwrap_or_default();
        let newline = unseen
            .iter()
            .position(|byte| *byte == b'\n')
            .map(|index| from + index);
        self.seen = newline.unwrap_or(self.buffer.len());
        newline
    }

    /// Discards the consumed bytes, and appends the result of one read to the buffer.
    fn read(&mut self) -> anyhow::Result<()> {
        const STEP_BYTES: usize = 256 << 10;

        self.buffer.drain(..self.at);
        self.seen -= self.at;
        self.at = 0;
        if self.buffer.len() > RECORD_BYTES_MAX {
            let number = self.number + 1;
            anyhow::bail!("line {number} exceeds the limit of {RECORD_BYTES_MAX} bytes");
        }

        let buffered = self.buffer.len();
        self.buffer.resize(buffered + STEP_BYTES, 0);
        let read = self.from.read(&mut self.buffer[buffered..]);
        self.buffer
            .truncate(buffered + *read.as_ref().unwrap_or(&0));
        self.at_eof = read? == 0;
        Ok(())
    }

    /// Returns the next line without its newline. The last line of the input need not end with a
    /// newline.
    fn line(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let end = loop {
            match self.end() {
                Some(end) => break end,
                None if self.at_eof => break self.buffer.len(),
                None => self.read()?,
            }
        };
        if self.at_eof && self.at == self.buffer.len() {
            return Ok(None);
        }

        let line = self.buffer[self.at..end].to_vec();
        self.at = (end + 1).min(self.buffer.len());
        self.seen = self.at;
        self.number += 1;
        self.consumed_bytes += line.len() as u64 + 1;
        Ok(Some(line))
    }

    fn next(&mut self, common: &Record) -> anyhow::Result<Option<InputRecord>> {
        if self.left == 0 {
            return Ok(None);
        }
        let Some(line) = self.line()? else {
            return Ok(None);
        };
        self.left -= 1;
        let number = self.number;

        if self.input_format == InputFormat::Jsonl {
            let line = String::from_utf8(line).with_context(|| format!("line {number}"))?;
            let InputRecord {
                partition,
                mut record,
            } = json::to_record(&line).with_context(|| format!("line {number}"))?;
            record.key = record.key.or_else(|| common.key.clone());
            record.headers.extend(common.headers.iter().cloned());
            return Ok(Some(InputRecord { partition, record }));
        }

        let KeyValue { key, value } = match &self.format {
            None => KeyValue {
                key: None,
                value: Bytes::from(line),
            },
            Some(format) => format.split(&line).with_context(|| {
                format!("line {number} does not match the -f format or key.separator")
            })?,
        };
        let record = Record {
            key: key.or_else(|| common.key.clone()),
            value: Some(value),
            timestamp: now_ms(),
            ..common.clone()
        };
        Ok(Some(InputRecord {
            partition: None,
            record,
        }))
    }
}

/// A parsed `-f` format: an optional prefix, optionally `%k` and a separator, then `%v`.
pub(super) struct LineFormat {
    /// The literal text at the start of each line.
    before: Vec<u8>,
    /// The separator between key and value, or `None` if lines have no key.
    between: Option<Vec<u8>>,
}

impl LineFormat {
    /// Returns the format for the `KEY=VALUE` properties of Kafka's `LineMessageReader`, or `None`
    /// without `parse.key`.
    pub(super) fn from_properties(arguments: &[String]) -> Result<Option<Self>, Usage> {
        let properties = ToolProperties::parse(arguments, &["parse.key", "key.separator"])?;
        if !properties.flag("parse.key", false)? {
            return Ok(None);
        }
        let separator = properties.key_separator();
        if separator.is_empty() {
            return Err(Usage("key.separator must not be empty".to_owned()));
        }
        Ok(Some(Self {
            before: Vec::new(),
            between: Some(separator.to_vec()),
        }))
    }

    pub(super) fn parse(text: &str) -> Result<Self, Usage> {
        let text = text.strip_suffix(r"\n").unwrap_or(text);
        let invalid = || {
            Usage(format!(
                "invalid format `{text}`: expected `%v`, or `%k` and `%v` with a separator, such \
                 as `%k %v`"
            ))
        };

        // The format must end with the value. Split what precedes the value at the key.
        let value = text.strip_suffix("%v").or_else(|| text.strip_suffix("%s"));
        let value = value.ok_or_else(invalid)?;
        let (before, between) = match value.split_once("%k") {
            Some((_, "")) => return Err(invalid()),
            Some((before, between)) => (before, Some(unescape(between)?)),
            None => (value, None),
        };
        if before.contains('%') {
            Err(invalid())
        } else {
            Ok(Self {
                before: unescape(before)?,
                between,
            })
        }
    }

    /// Splits a line into its key and value. Returns `None` if the line does not match the format.
    fn split(&self, line: &[u8]) -> Option<KeyValue> {
        let rest = line.strip_prefix(self.before.as_slice())?;
        let Some(between) = &self.between else {
            return Some(KeyValue {
                key: None,
                value: Bytes::copy_from_slice(rest),
            });
        };

        let at = rest
            .windows(between.len())
            .position(|window| window == between)?;
        let key = rest.get(..at)?;
        let value = rest.get(at + between.len()..)?;
        Some(KeyValue {
            key: Some(Bytes::copy_from_slice(key)),
            value: Bytes::copy_from_slice(value),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_separator_is_literal_and_needs_parse_key() {
        let parse =
            |arguments: [&str; 2]| LineFormat::from_properties(&arguments.map(String::from));
        let format = parse(["parse.key=true", "key.separator=%"]).unwrap();
        let expected = KeyValue {
            key: Some(Bytes::from("a")),
            value: Bytes::from("b%c"),
        };
        assert_eq!(format.unwrap().split(b"a%b%c"), Some(expected));
        assert!(matches!(
            parse(["parse.key=false", "key.separator=:"]),
            Ok(None)
        ));
        assert!(parse(["parse.key=true", "key.separator="]).is_err());
    }

    #[test]
    fn format_splits_lines_into_key_and_value() {
        let of = |format: &str, line: &str| {
            let KeyValue { key, value } =
                LineFormat::parse(format).unwrap().split(line.as_bytes())?;
            let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
            Some((key.map(text), text(value)))
        };
        let pair = |key: &str, value: &str| Some((Some(key.to_owned()), value.to_owned()));
        assert_eq!(of(r"%k %v\n", "a b c"), pair("a", "b c"));
        assert_eq!(of(r"%k\t%s", "a b\tc"), pair("a b", "c"));
        assert_eq!(of("%v", "a"), Some((None, "a".to_owned())));
        assert_eq!(of("%k:%v", "none"), None);
        for invalid in ["", "%k%v", "%v %k", "%p %v"] {
            assert!(LineFormat::parse(invalid).is_err(), "{invalid}");
        }
    }
}
