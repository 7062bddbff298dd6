//! The syntax of the commands that change and describe consumer groups.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;

use super::stream::parse_count;
use super::{Command, integer, keyword, take, text};
use crate::error::{RedisError, Result, printable};
use crate::group::{
    Acknowledgements, ClaimRequest, ClaimTerms, DeliveryTime, GroupAction, GroupCommand,
    Inspection, PendingQuery, Selection, StartId,
};
use crate::stream::{EntryId, Query, StreamName, id_range};

const MEMBER_NAME_BYTES_MAX: usize = 256;
/// The defaults of `COUNT` in `XAUTOCLAIM` and `XINFO STREAM FULL`.
const CLAIM_COUNT: usize = 100;
const INFO_COUNT: usize = 10;

/// Parses the name of a group or a consumer.
pub(super) fn member_name(bytes: &[u8]) -> Result<Arc<str>> {
    if bytes.len() > MEMBER_NAME_BYTES_MAX {
        return Err(RedisError::Limit(
            MEMBER_NAME_BYTES_MAX,
            "bytes are allowed in the name of a group or a consumer",
        ));
    }
    Ok(text(bytes)?.into())
}

fn group_command(key: &[u8], group: &[u8], action: GroupAction) -> Result<Command> {
    Ok(Command::Group(GroupCommand {
        stream: StreamName::parse(key)?,
        group: member_name(group)?,
        action,
    }))
}

fn inspection(key: &[u8], inspection: Inspection) -> Result<Command> {
    let name = StreamName::parse(key)?;
    Ok(Command::Query(name, Query::Inspect(inspection)))
}

/// Parses a duration in milliseconds. A negative one means 0.
fn milliseconds(bytes: &[u8]) -> Result<u64> {
    Ok(integer(bytes)?.max(0) as u64)
}

/// Parses a subcommand of `XGROUP`.
pub(super) fn parse_group(subcommand: &[u8], arguments: &[Bytes]) -> Result<Command> {
    let name = keyword(subcommand);
    let action = match (name.as_str(), arguments) {
        ("create" | "setid", [_, _, id, options @ ..]) => {
            parse_start(id, options, name == "create")?
        }
        ("destroy", [_, _]) => GroupAction::Destroy,
        ("createconsumer", [_, _, consumer]) => GroupAction::CreateConsumer(member_name(consumer)?),
        ("delconsumer", [_, _, consumer]) => GroupAction::DeleteConsumer(member_name(consumer)?),
        ("create" | "setid" | "destroy" | "createconsumer" | "delconsumer", _) => {
            return Err(RedisError::Arity(format!("xgroup|{name}")));
        }
        _ => return Err(RedisError::UnknownSubcommand(printable(subcommand))),
    };
    group_command(&arguments[0], &arguments[1], action)
}

/// Parses `id|$ [MKSTREAM] [ENTRIESREAD n]`, for `XGROUP CREATE` or else `XGROUP SETID`.
fn parse_start(id: &[u8], mut options: &[Bytes], is_creation: bool) -> Result<GroupAction> {
    let mut start = StartId {
        id: match id {
            b"$" => None,
            b"-" if !is_creation => Some(EntryId::MIN),
            b"+" if !is_creation => Some(EntryId::MAX),
            id => Some(EntryId::parse(id)?),
        },
        entries_read: None,
    };

    let mut may_create = false;
    while let Some(option) = options.split_off_first() {
        match keyword(option).as_str() {
            "mkstream" if is_creation => may_create = true,
            "entriesread" => match integer(take(&mut options)?)? {
                -1 => start.entries_read = None,
                count @ 0.. => start.entries_read = Some(count),
                _ => {
                    return Err(RedisError::Invalid(
                        "value for ENTRIESREAD must be positive or -1",
                    ));
                }
            },
            _ => return Err(RedisError::Syntax),
        }
    }

    Ok(if is_creation {
        GroupAction::Create { start, may_create }
    } else {
        GroupAction::SetId(start)
    })
}

/// Parses `XACK key group id...`.
pub(super) fn parse_acknowledge(key: &[u8], group: &[u8], ids: &[Bytes]) -> Result<Command> {
    let stream = StreamName::parse(key)?;
    let ids = ids.iter().map(|id| EntryId::parse(id));
    let commands = Acknowledgements::new(stream, member_name(group)?, ids.collect::<Result<_>>()?);
    Ok(Command::Acknowledge(commands))
}

/// Parses `key group consumer min-idle-time` and the rest of `XAUTOCLAIM` or else `XCLAIM`.
pub(super) fn parse_claim(mut arguments: &[Bytes], is_scan: bool) -> Result<Command> {
    let key = take(&mut arguments)?;
    let group = take(&mut arguments)?;
    let consumer = member_name(take(&mut arguments)?)?;
    let mut terms = ClaimTerms {
        min_idle_ms: milliseconds(take(&mut arguments)?)?,
        ..ClaimTerms::default()
    };

    let selection = if is_scan {
        parse_scan(arguments, &mut terms)?
    } else {
        parse_claimed_ids(arguments, &mut terms)?
    };
    let request = ClaimRequest {
        consumer,
        selection,
        terms,
    };
    group_command(key, group, GroupAction::Claim(request))
}

/// Parses `start [COUNT n] [JUSTID]`.
fn parse_scan(mut arguments: &[Bytes], terms: &mut ClaimTerms) -> Result<Selection> {
    let start = *id_range(take(&mut arguments)?, b"+")?.start();
    let mut count = CLAIM_COUNT;
    while let Some(option) = arguments.split_off_first() {
        match keyword(option).as_str() {
            "count" => match integer(take(&mut arguments)?) {
                Ok(given @ 1..) => count = given as usize,
                _ => return Err(RedisError::Invalid("COUNT must be > 0")),
            },
            "justid" => terms.is_id_only = true,
            _ => return Err(RedisError::Syntax),
        }
    }
    Ok(Selection::Scan { start, count })
}

/// Parses `id... [IDLE ms] [TIME ms] [RETRYCOUNT n] [FORCE] [JUSTID] [LASTID id]`.
fn parse_claimed_ids(arguments: &[Bytes], terms: &mut ClaimTerms) -> Result<Selection> {
    let mut ids = Vec::from_iter(arguments.iter().map_while(|id| EntryId::parse(id).ok()));
    let mut options = &arguments[ids.len()..];

    // A repeated ID counts once. It would otherwise let a short command have a huge reply.
    let mut seen = HashSet::new();
    ids.retain(|id| seen.insert(*id));

    while let Some(option) = options.split_off_first() {
        match keyword(option).as_str() {
            "force" => terms.is_forced = true,
            "justid" => terms.is_id_only = true,
            "idle" => terms.delivery_time = DeliveryTime::AgoMs(integer(take(&mut options)?)?),
            "time" => terms.delivery_time = DeliveryTime::AtMs(integer(take(&mut options)?)?),
            "retrycount" => terms.deliveries = integer(take(&mut options)?)?.try_into().ok(),
            "lastid" => terms.last_id = Some(EntryId::parse(take(&mut options)?)?),
            _ => return Err(RedisError::Syntax),
        }
    }
    Ok(Selection::Ids(ids))
}

/// Parses `XPENDING key group [[IDLE ms] start end count [consumer]]`.
pub(super) fn parse_pending(key: &[u8], group: &[u8], mut arguments: &[Bytes]) -> Result<Command> {
    let group = member_name(group)?;
    if arguments.is_empty() {
        return inspection(key, Inspection::PendingSummary(group));
    }

    let mut min_idle_ms = 0;
    if let [option, idle, rest @ ..] = arguments
        && keyword(option) == "idle"
    {
        min_idle_ms = milliseconds(idle)?;
        arguments = rest;
    }
    let ([first, last, count] | [first, last, count, _]) = arguments else {
        return Err(RedisError::Syntax);
    };

    let query = PendingQuery {
        count: integer(count)?.max(0) as usize,
        ids: id_range(first, last)?,
        min_idle_ms,
        consumer: arguments.get(3).map(|name| member_name(name)).transpose()?,
    };
    inspection(key, Inspection::Pending(group, query))
}

/// Parses a subcommand of `XINFO`.
pub(super) fn parse_info(subcommand: &[u8], arguments: &[Bytes]) -> Result<Command> {
    let name = keyword(subcommand);
    match (name.as_str(), arguments) {
        ("stream", [key]) => inspection(key, Inspection::Stream),
        ("stream", [key, full, options @ ..]) if keyword(full) == "full" => {
            let count = match parse_count(options)? {
                _ if options.is_empty() => INFO_COUNT,
                0 => usize::MAX,
                count => count,
            };
            inspection(key, Inspection::FullStream(count))
        }
        ("stream", [_, ..]) => Err(RedisError::Syntax),
        ("groups", [key]) => inspection(key, Inspection::Groups),
        ("consumers", [key, group]) => inspection(key, Inspection::Consumers(member_name(group)?)),
        ("stream" | "groups" | "consumers", _) => Err(RedisError::Arity(format!("xinfo|{name}"))),
        _ => Err(RedisError::UnknownSubcommand(printable(subcommand))),
    }
}
