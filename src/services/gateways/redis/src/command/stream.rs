//! The syntax of the commands that write, trim and read streams.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::group::member_name;
use super::{integer, keyword, take};
use crate::error::{RedisError, Result};
use crate::group::GroupReader;
use crate::reader::{Reader, Sources};
use crate::stream::{
    EntryId, NewEntry, NewId, ReadStart, StreamName, StreamReader, Threshold, Trim, to_record,
};
use crate::write::{Destination, Write};

const READ_STREAMS_MAX: usize = 64;

/// The options `MAXLEN|MINID [=|~] threshold [LIMIT count]`, in any order.
#[derive(Default)]
struct TrimOptions {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<i64>,
}

impl TrimOptions {
    /// Consumes the arguments of an option. Returns `false` if it is not one of these.
    fn parse(&mut self, option: &str, arguments: &mut &[Bytes]) -> Result<bool> {
        match option {
            "maxlen" | "minid" if self.threshold.is_some() => Err(RedisError::Invalid(
                "syntax error, MAXLEN and MINID options at the same time are not compatible",
            )),
            "maxlen" | "minid" => {
                let mut value = take(arguments)?;
                if matches!(value, b"~" | b"=") {
                    self.is_approximate = value == b"~";
                    value = take(arguments)?;
                }
                self.threshold = Some(if option == "minid" {
                    Threshold::MinId(EntryId::parse(value)?)
                } else {
                    Threshold::Length(non_negative(value, "The MAXLEN argument must be >= 0.")?)
                });
                Ok(true)
            }
            "limit" => {
                let limit = non_negative(take(arguments)?, "The LIMIT argument must be >= 0.")?;
                self.limit = Some(limit);
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    fn finish(self) -> Result<Option<Trim>> {
        if self.limit.is_some() && !self.is_approximate {
            return Err(RedisError::Invalid(
                "syntax error, LIMIT cannot be used without the special ~ option",
            ));
        }
        Ok(self.threshold.map(|threshold| Trim {
            threshold,
            is_approximate: self.is_approximate,
            limit: self.limit.filter(|limit| *limit > 0).unwrap_or(i64::MAX),
        }))
    }
}

fn non_negative(bytes: &[u8], error: &'static str) -> Result<i64> {
    match integer(bytes)? {
        ..0 => Err(RedisError::Invalid(error)),
        value => Ok(value),
    }
}

/// Parses the options of `XTRIM`.
pub(super) fn parse_trim(mut arguments: &[Bytes]) -> Result<Trim> {
    let mut options = TrimOptions::default();
    while let Some(option) = arguments.split_off_first() {
        if !options.parse(&keyword(option), &mut arguments)? {
            return Err(RedisError::Syntax);
        }
    }
    options.finish()?.ok_or(RedisError::Syntax)
}

/// Parses the arguments of `XADD stream [NOMKSTREAM] [trim] id field value [field value ...]`.
pub(super) fn parse_add(stream: &[u8], mut arguments: &[Bytes]) -> Result<Write> {
    let wrong_arity = || RedisError::Arity("xadd".to_owned());

    // The options end at the ID.
    let mut may_create = true;
    let mut trim = TrimOptions::default();
    let id = loop {
        let argument = arguments.split_off_first().ok_or_else(wrong_arity)?;
        let option = keyword(argument);
        if option == "nomkstream" {
            may_create = false;
        } else if !trim.parse(&option, &mut arguments)? {
            break NewId::parse(argument)?;
        }
    };

    let (fields, unpaired) = arguments.as_chunks::<2>();
    if fields.is_empty() || !unpaired.is_empty() {
        return Err(wrong_arity());
    }
    if fields.iter().any(|[name, _]| str::from_utf8(name).is_err()) {
        return Err(RedisError::Invalid(
            "field names must be UTF-8, because they become Kafka headers",
        ));
    }

    Ok(Write {
        destination: Destination::Stream(StreamName::parse(stream)?),
        entry: NewEntry {
            id,
            record: to_record(fields),
        },
        may_create,
        trim: trim.finish()?,
    })
}

/// Parses the optional `COUNT n` of a range. A negative count means 0.
pub(super) fn parse_count(options: &[Bytes]) -> Result<usize> {
    match options {
        [] => Ok(usize::MAX),
        [option, count] if keyword(option) == "count" => Ok(integer(count)?.max(0) as usize),
        _ => Err(RedisError::Syntax),
    }
}

/// The option `GROUP group consumer`.
struct Membership {
    group: Arc<str>,
    consumer: Arc<str>,
}

/// Parses `[GROUP group consumer] [COUNT n] [BLOCK ms] [NOACK] STREAMS stream... id...`, for
/// `XREADGROUP` or else `XREAD`. A count of 0 means no limit, and `BLOCK 0` waits forever.
pub(super) fn parse_read(mut arguments: &[Bytes], is_for_group: bool) -> Result<Reader> {
    let mut count = usize::MAX;
    let mut block = None;
    let mut membership = None;
    let mut needs_acknowledgement = true;
    loop {
        match keyword(take(&mut arguments)?).as_str() {
            "streams" => break,
            "count" => match integer(take(&mut arguments)?)? {
                ..=0 => count = usize::MAX,
                given => count = given as usize,
            },
            "block" => match integer(take(&mut arguments)?)? {
                ..0 => return Err(RedisError::Invalid("timeout is negative")),
                0 => block = Some(Duration::MAX),
                ms => block = Some(Duration::from_millis(ms as u64)),
            },
            "group" if is_for_group => {
                membership = Some(Membership {
                    group: member_name(take(&mut arguments)?)?,
                    consumer: member_name(take(&mut arguments)?)?,
                });
            }
            "noack" if is_for_group => needs_acknowledgement = false,
            _ => return Err(RedisError::Syntax),
        }
    }

    // The first half of the remaining arguments names the streams, and the second half has their
    // IDs.
    let (names, ids) = arguments.split_at(arguments.len() / 2);
    if names.is_empty() || names.len() != ids.len() {
        return Err(RedisError::Invalid(
            "Unbalanced list of streams: each key needs an ID",
        ));
    }
    if names.len() > READ_STREAMS_MAX {
        return Err(RedisError::Limit(
            READ_STREAMS_MAX,
            "streams can be read at once",
        ));
    }

    let streams = names.iter().zip(ids);
    let sources = match membership {
        Some(member) => {
            let parse = |(name, id): (&Bytes, &Bytes)| {
                group_reader(&member, name, id, needs_acknowledgement)
            };
            Sources::Groups(streams.map(parse).collect::<Result<_>>()?)
        }
        None if is_for_group => {
            return Err(RedisError::Invalid("Missing GROUP option for XREADGROUP"));
        }
        None => {
            let parse = |(name, id): (&Bytes, &Bytes)| {
                let name = StreamName::parse(name)?;
                Ok(StreamReader::new(name, ReadStart::parse(id)?))
            };
            Sources::Streams(streams.map(parse).collect::<Result<_>>()?)
        }
    };
    Ok(Reader {
        sources,
        count,
        block,
    })
}

fn group_reader(
    member: &Membership,
    key: &[u8],
    id: &[u8],
    needs_acknowledgement: bool,
) -> Result<GroupReader> {
    let pending_after = match id {
        b">" => None,
        b"$" | b"+" => {
            return Err(RedisError::Invalid(
                "XREADGROUP takes > for new entries, or an ID for the consumer's pending entries",
            ));
        }
        id => Some(EntryId::parse(id)?),
    };
    Ok(GroupReader {
        stream: StreamName::parse(key)?,
        group: Arc::clone(&member.group),
        consumer: Arc::clone(&member.consumer),
        pending_after,
        needs_acknowledgement,
        last_read: None,
    })
}
