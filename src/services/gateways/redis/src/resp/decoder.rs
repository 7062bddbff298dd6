//! The decoder of Redis requests (RESP), without I/O.
//!
//! A request is a flat array of bulk strings, or an inline command as typed into a terminal.
//! [`Decoder::decode`] consumes one complete element at a time, and remembers how many arguments
//! are still missing.
//!
//! ```text
//! *2 CRLF $4 CRLF ECHO CRLF $2 CRLF hi CRLF      an array
//! ECHO "hi" CRLF                                 an inline command
//! ```
//!
//! The redis-protocol crate is not used, because it recurses without a limit.

use bytes::Bytes;

use super::number;
use crate::error::RedisError::Protocol;
use crate::error::Result;

/// The limit on the [`request_bytes`] of an authenticated client's request.
pub(crate) const REQUEST_BYTES_MAX: usize = 8 << 20;
/// The approximate memory for an argument, without its content.
const ARGUMENT_BYTES: usize = 64;
const LINE_BYTES_MAX: usize = 64 << 10;

/// Returns the approximate memory for a request.
pub(crate) fn request_bytes(arguments: &[Bytes]) -> usize {
    arguments
        .iter()
        .map(|argument| ARGUMENT_BYTES + argument.len())
        .sum()
}

/// The part of a request that has arrived. Nothing is allocated for a length that a client has only
/// declared.
#[derive(Default)]
pub(crate) struct Decoder {
    arguments: Vec<Bytes>,
    missing_arguments: usize,
    /// The [`request_bytes`] so far, with the overhead of the missing arguments.
    bytes: usize,
}

impl Decoder {
    /// Returns the size of the incomplete request, or 0 between requests.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.bytes
    }

    /// Consumes input until a request is complete, and returns its one or more arguments. Returns
    /// `None` if more input is needed.
    ///
    /// # Errors
    /// The input is malformed, or the request exceeds `bytes_max`. The connection must then be
    /// closed.
    pub(crate) fn decode(
        &mut self,
        input: &mut &[u8],
        bytes_max: usize,
    ) -> Result<Option<Vec<Bytes>>> {
        while let Some(FirstLine { line, mut rest }) =
            split_line(input, bytes_max.min(LINE_BYTES_MAX))?
        {
            match (self.missing_arguments, line) {
                // An array's header. An empty or null array is skipped.
                (0, [b'*', count @ ..]) => {
                    let count = number::<i64>(count).map(|count| count.max(0) as usize);
                    let count = count.filter(|count| *count <= bytes_max / ARGUMENT_BYTES);
                    self.missing_arguments = count.ok_or(Protocol("invalid multibulk length"))?;
                    self.bytes = self.missing_arguments * ARGUMENT_BYTES;
                }
                (0, _) => self.arguments = decode_inline(line, bytes_max)?,
                // A bulk string. Its header stays in the input until all of its content has
                // arrived.
                (_, [b'$', len @ ..]) => {
                    let room = bytes_max.saturating_sub(self.bytes);
                    let len = number::<usize>(len).filter(|len| *len <= room);
                    let len = len.ok_or(Protocol("invalid bulk length"))?;
                    let Some(bulk) = rest.split_off(..len + 2) else {
                        break;
                    };
                    let content = bulk
                        .strip_suffix(b"\r\n")
                        .ok_or(Protocol("expected CRLF after a bulk string"))?;
                    self.arguments.push(Bytes::copy_from_slice(content));
                    self.bytes += len;
                    self.missing_arguments -= 1;
                }
                _ => return Err(Protocol("expected '$'")),
            }

            *input = rest;
            if self.missing_arguments == 0 && !self.arguments.is_empty() {
                return Ok(Some(std::mem::take(self).arguments));
            }
        }
        Ok(None)
    }
}

/// Input that is split after its first line.
struct FirstLine<'a> {
    /// The line without its ending.
    line: &'a [u8],
    rest: &'a [u8],
}

/// Splits off the first line, if it is complete.
fn split_line(input: &[u8], bytes_max: usize) -> Result<Option<FirstLine<'_>>> {
    match memchr::memchr(b'\n', &input[..input.len().min(bytes_max)]) {
        Some(end) => {
            let line = &input[..end];
            Ok(Some(FirstLine {
                line: line.strip_suffix(b"\r").unwrap_or(line),
                rest: &input[end + 1..],
            }))
        }
        None if input.len() < bytes_max => Ok(None),
        None => Err(Protocol("too big inline request")),
    }
}

/// Splits an inline command into its words.
fn decode_inline(line: &[u8], bytes_max: usize) -> Result<Vec<Bytes>> {
    let mut rest = line.trim_ascii_start();
    let mut words = Vec::<Bytes>::new();
    while !rest.is_empty() {
        let word = take_word(&mut rest).ok_or(Protocol("unbalanced quotes in request"))?;
        words.push(word.into());
        rest = rest.trim_ascii_start();
    }

    // Close the connection at the first sign of HTTP. A web page can make a browser send a request
    // to this port, with commands in its body.
    let is_http = |word: &Bytes| {
        word.eq_ignore_ascii_case(b"POST") || word.to_ascii_lowercase().starts_with(b"host:")
    };
    if words.first().is_some_and(is_http) {
        return Err(Protocol("unexpected HTTP request"));
    }

    if request_bytes(&words) > bytes_max {
        return Err(Protocol("too big inline request"));
    }
    Ok(words)
}

/// Consumes a word, with the quoting rules of redis-cli. Returns `None` if a quote is not closed,
/// or if the word continues after its closing quote.
fn take_word(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let mut word = Vec::new();
    let mut quote = None;
    while let Some(&byte) = rest.split_off_first() {
        match (quote, byte) {
            (None, b'"' | b'\'') => quote = Some(byte),
            (None, _) if byte.is_ascii_whitespace() => break,
            (Some(b'"'), b'\\') => word.push(take_escape(rest)?),
            (Some(b'\''), b'\\') if rest.starts_with(b"'") => word.push(*rest.split_off_first()?),
            _ if quote == Some(byte) => {
                let ends_here = rest.first().is_none_or(u8::is_ascii_whitespace);
                return ends_here.then_some(word);
            }
            _ => word.push(byte),
        }
    }
    quote.is_none().then_some(word)
}

/// Consumes the escape sequence after a backslash in double quotes, and returns its byte.
fn take_escape(rest: &mut &[u8]) -> Option<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    if let [b'x', high, low, ..] = **rest
        && let Some(high) = digit(high)
        && let Some(low) = digit(low)
    {
        *rest = &rest[3..];
        return Some((high * 16 + low) as u8);
    }

    Some(match *rest.split_off_first()? {
        b'a' => 0x07,
        b'b' => 0x08,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        other => other,
    })
}
