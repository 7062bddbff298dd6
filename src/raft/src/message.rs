//! The wire format of the requests and responses between the members of a Raft quorum.
//!
//! A request is a version byte, its target, the sender's *vote* (openraft's pair of a term and a
//! member), a tag and a body. Decoding rejects every request that is impossible whatever the
//! receiver's state, such as an entry from a later term than the sender's. [`crate::inbound`]
//! checks the rest.

use bytes::Bytes;
use openraft::LogIdOptionExt;
use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};

use crate::encoding::{Encoded, invalid, require};
use crate::types::{Entry, LogId, SnapshotMeta, Vote, term_of};
use crate::{MemberId, REQUEST_BYTES_MAX, SNAPSHOT_BYTES_MAX};

/// The first byte of every message.
const VERSION: u8 = 1;

/// The limit on the entries in one request.
pub(crate) const REQUEST_ENTRIES_MAX: usize = 512;

/// The largest accepted increase of the term. Without a limit, one message could use up all terms.
pub(crate) const TERM_STEP_MAX: u64 = 1 << 32;

/// The byte that identifies the kind of a request.
mod request_tag {
    pub(super) const APPEND: u8 = 0;
    pub(super) const HEARTBEAT: u8 = 1;
    pub(super) const VOTE: u8 = 2;
    pub(super) const PRE_VOTE: u8 = 3;
    pub(super) const TRANSFER: u8 = 4;
    pub(super) const SNAPSHOT: u8 = 5;
}

/// The byte that identifies the kind of a response.
mod response_tag {
    pub(super) const ACCEPTED: u8 = 0;
    pub(super) const CONFLICT: u8 = 1;
    pub(super) const SUPERSEDED: u8 = 2;
    pub(super) const BALLOT: u8 = 3;
}

/// A request to a member.
pub(crate) struct Request {
    /// The copy of the log that the request is meant for (KIP-853).
    pub(crate) target: MemberId,
    /// The sender and its term.
    pub(crate) vote: Vote,
    pub(crate) body: Body,
}

/// The part of a request that depends on its kind.
pub(crate) enum Body {
    /// Entries to make durable. `previous` is the entry before them, and `committed` is the number
    /// of committed entries.
    Append {
        previous: Option<LogId>,
        committed: u64,
        entries: Vec<Entry>,
    },
    /// An `Append` without entries, whose response says nothing about the log and so does not wait
    /// for the disk.
    Heartbeat {
        previous: Option<LogId>,
        committed: u64,
    },
    /// A candidate's request for a vote. If a leader asked for the election, `transfer_from` is its
    /// vote.
    Vote {
        last: Option<LogId>,
        transfer_from: Option<Vote>,
    },
    /// A request to report whether a vote would be granted (KIP-996).
    PreVote { last: Option<LogId> },
    /// The leader's request that `successor` start an election once it has the log up to `last`.
    Transfer {
        successor: MemberId,
        last: Option<LogId>,
    },
    /// A part of a snapshot.
    Snapshot(SnapshotChunk),
}

/// The bytes of a snapshot that start at `offset`.
pub(crate) struct SnapshotChunk {
    pub(crate) meta: SnapshotMeta,
    pub(crate) total_bytes: usize,
    pub(crate) offset: usize,
    pub(crate) data: Bytes,
}

impl Request {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::with_capacity(128);
        let w = &mut writer;
        w.u8(VERSION);
        self.target.encode(w);
        self.vote.encode(w);

        match &self.body {
            Body::Append {
                previous,
                committed,
                entries,
            } => {
                w.u8(request_tag::APPEND);
                previous.encode(w);
                w.u64(*committed);
                w.count(entries.len());
                for entry in entries {
                    entry.encode(w);
                }
            }
            Body::Heartbeat {
                previous,
                committed,
            } => {
                w.u8(request_tag::HEARTBEAT);
                previous.encode(w);
                w.u64(*committed);
            }
            Body::Vote {
                last,
                transfer_from,
            } => {
                w.u8(request_tag::VOTE);
                last.encode(w);
                transfer_from.encode(w);
            }
            Body::PreVote { last } => {
                w.u8(request_tag::PRE_VOTE);
                last.encode(w);
            }
            Body::Transfer { successor, last } => {
                w.u8(request_tag::TRANSFER);
                successor.encode(w);
                last.encode(w);
            }
            Body::Snapshot(chunk) => {
                w.u8(request_tag::SNAPSHOT);
                chunk.meta.encode(w);
                w.count(chunk.total_bytes);
                w.count(chunk.offset);
                w.bytes(&chunk.data);
            }
        }
        writer.into_vec().into()
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let r = &mut reader;
        require(r, bytes.len() <= REQUEST_BYTES_MAX, "request length")?;
        decode_version(r)?;
        let target = MemberId::decode(r)?;
        let mut vote = Vote::decode(r)?;
        let term = vote.leader_id.term;
        require(r, term > 0, "term")?;

        let body = match r.u8()? {
            request_tag::APPEND => {
                let previous = decode_position(r, term)?;
                Body::Append {
                    previous,
                    committed: r.u62()?,
                    entries: decode_entries(r, previous, term)?,
                }
            }
            request_tag::HEARTBEAT => Body::Heartbeat {
                previous: decode_position(r, term)?,
                committed: r.u62()?,
            },
            request_tag::VOTE => Body::Vote {
                last: decode_position(r, term)?,
                // Only a leader authorizes a transfer, so its election was won.
                transfer_from: Option::decode(r)?.map(|leader| Vote {
                    committed: true,
                    ..leader
                }),
            },
            request_tag::PRE_VOTE => Body::PreVote {
                last: decode_position(r, term)?,
            },
            request_tag::TRANSFER => Body::Transfer {
                successor: MemberId::decode(r)?,
                last: decode_position(r, term)?,
            },
            request_tag::SNAPSHOT => Body::Snapshot(decode_chunk(r, bytes, term)?),
            _ => return Err(invalid(r, "request type")),
        };

        reader.finish()?;

        // Set openraft's `committed` flag, which says that the sender has won its election. Only a
        // candidate asks for votes, and every other request comes from a leader.
        vote.committed = !matches!(body, Body::Vote { .. } | Body::PreVote { .. });
        Ok(Request { target, vote, body })
    }
}

fn decode_version(r: &mut Reader<'_>) -> Result<(), DecodeError> {
    let version = r.u8()?;
    require(r, version == VERSION, "version")
}

/// Decodes a position in the log of a member whose term is `term`.
fn decode_position(r: &mut Reader<'_>, term: u64) -> Result<Option<LogId>, DecodeError> {
    let id = Option::<LogId>::decode(r)?;
    require(r, id.is_none_or(|id| term_of(&id) <= term), "entry term")?;
    Ok(id)
}

/// Decodes entries, and checks that their indexes continue from `previous` and that their terms
/// never fall or exceed `term`.
fn decode_entries(
    r: &mut Reader<'_>,
    mut previous: Option<LogId>,
    term: u64,
) -> Result<Vec<Entry>, DecodeError> {
    let count = r.count(1)?;
    require(r, count <= REQUEST_ENTRIES_MAX, "entry count")?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let entry = Entry::decode(r)?;
        let id = entry.log_id;
        require(r, id.index == previous.next_index(), "entry index")?;
        require(r, Some(id) > previous && term_of(&id) <= term, "entry term")?;
        previous = Some(id);
        entries.push(entry);
    }
    Ok(entries)
}

fn decode_chunk(
    r: &mut Reader<'_>,
    request: &Bytes,
    term: u64,
) -> Result<SnapshotChunk, DecodeError> {
    let chunk = SnapshotChunk {
        meta: SnapshotMeta::decode(r)?,
        total_bytes: r.u32()? as usize,
        offset: r.u32()? as usize,
        data: request.slice_ref(r.bytes()?),
    };

    let last = chunk.meta.last_log_id;
    require(r, last.is_some_and(|id| term_of(&id) <= term), "entry term")?;
    let fits = chunk.offset + chunk.data.len() <= chunk.total_bytes
        && chunk.total_bytes <= SNAPSHOT_BYTES_MAX;
    require(r, fits, "snapshot length")?;
    Ok(chunk)
}

/// The response to a valid request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Response {
    /// The leader's request took effect.
    Accepted,
    /// The log lacks the entry that precedes the new ones.
    Conflict,
    /// The sender is no longer the leader: the receiver has this later vote.
    Superseded(Vote),
    /// The response to a candidate, with the receiver's vote and last entry.
    Ballot {
        granted: bool,
        vote: Vote,
        last: Option<LogId>,
    },
}

impl Response {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        let w = &mut writer;
        w.u8(VERSION);
        match self {
            Self::Accepted => w.u8(response_tag::ACCEPTED),
            Self::Conflict => w.u8(response_tag::CONFLICT),
            Self::Superseded(vote) => {
                w.u8(response_tag::SUPERSEDED);
                vote.encode(w);
            }
            Self::Ballot {
                granted,
                vote,
                last,
            } => {
                w.u8(response_tag::BALLOT);
                granted.encode(w);
                vote.encode(w);
                last.encode(w);
            }
        }
        writer.into_vec().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let r = &mut reader;
        decode_version(r)?;
        let response = match r.u8()? {
            response_tag::ACCEPTED => Self::Accepted,
            response_tag::CONFLICT => Self::Conflict,
            response_tag::SUPERSEDED => Self::Superseded(Vote::decode(r)?),
            response_tag::BALLOT => Self::Ballot {
                granted: bool::decode(r)?,
                vote: Vote::decode(r)?,
                last: Option::decode(r)?,
            },
            _ => return Err(invalid(r, "response type")),
        };
        reader.finish()?;
        Ok(response)
    }
}
