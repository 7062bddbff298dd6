//! The "Streaming Replication Protocol", and positions in it.

use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend::CopyData;
use serde::{Deserialize, Serialize};

use super::connection::{Connection, failed};
use super::pgoutput::{EPOCH_MICROS, Transaction};
use crate::Result;

const FEEDBACK_INTERVAL: Duration = Duration::from_secs(1);
/// Twice the session's `wal_sender_timeout`. A busy server responds within half of that.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// A point in the order in which the database sends changes, which can be inside a transaction.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position {
    /// All transactions whose commit record starts before this are complete.
    pub(super) commit_lsn: u64,
    /// The log record of the last change in the transaction that commits there.
    pub(super) change_lsn: u64,
    /// The changes so far from that record. One of COPY or TRUNCATE has several.
    count: u32,
}

impl Position {
    pub(super) fn before(commit_lsn: u64) -> Self {
        Self {
            commit_lsn,
            ..Self::default()
        }
    }
}

pub(super) enum Frame {
    /// A message of `pgoutput`, with the LSN of its log record.
    Data(u64, Bytes),
    /// All transactions that commit before this LSN have been sent.
    Idle(u64),
}

pub(super) struct Stream {
    connection: Connection,
    /// The transaction that is being received.
    pub(super) transaction: Option<Transaction>,
    /// The end of the one before it on this connection.
    pub(super) previous_lsn: Option<u64>,
    /// The table that the last message has described.
    pub(super) described: Option<u32>,
    /// The position that this connection has reached. After a restart it is behind the job's.
    pub(super) reached: Position,
    last_change: Position,
    heard: Instant,
    feedback_due: Instant,
}

impl Stream {
    /// Requests all transactions that commit at or after `lsn`.
    pub(super) fn start(
        mut connection: Connection,
        slot: &str,
        publication: &str,
        lsn: u64,
    ) -> Result<Self> {
        let publication = escape_literal(&escape_identifier(publication));
        connection.start(&format!(
            "START_REPLICATION SLOT \"{slot}\" LOGICAL {:X}/{:X} (proto_version '1', \
             publication_names {publication})",
            lsn >> 32,
            lsn as u32
        ))?;
        let now = Instant::now();
        Ok(Self {
            connection,
            transaction: None,
            previous_lsn: None,
            described: None,
            reached: Position::before(lsn),
            last_change: Position::default(),
            heard: now,
            feedback_due: now + FEEDBACK_INTERVAL,
        })
    }

    /// Counts a change from the log record at `lsn`, and returns its transaction and the position
    /// after it.
    pub(super) fn count_change(&mut self, lsn: u64) -> Result<(Transaction, Position)> {
        let transaction = self
            .transaction
            .ok_or_else(|| failed("a change is outside a transaction"))?;
        let last = self.last_change;
        let is_same_record = (last.commit_lsn, last.change_lsn) == (transaction.commit_lsn, lsn);
        self.last_change = Position {
            commit_lsn: transaction.commit_lsn,
            change_lsn: lsn,
            count: if is_same_record { last.count + 1 } else { 1 },
        };
        if self.last_change < last {
            return Err(failed("changes are out of order"));
        }
        Ok((transaction, self.last_change))
    }

    /// Lets the database discard its log before `lsn`, if a report is due.
    pub(super) fn confirm(&mut self, lsn: u64) -> Result<()> {
        if Instant::now() < self.feedback_due {
            return Ok(());
        }
        self.feedback_due = Instant::now() + FEEDBACK_INTERVAL;
        let lsn = lsn.to_be_bytes();
        let clock = tailwater_client::now_ms() * 1000 - EPOCH_MICROS;
        // Written, flushed and applied, the time, and a request for a reply.
        let update = [&b"r"[..], &lsn, &lsn, &lsn, &clock.to_be_bytes(), &[1]].concat();
        self.connection
            .send(|out| CopyData::new(&update[..]).map(|message| message.write(out)))
            .map_err(failed)
    }

    pub(super) fn receive(&mut self, deadline: Instant) -> Result<Option<Frame>> {
        loop {
            let mut bytes = match self.connection.receive(deadline)? {
                Some(Message::CopyData(body)) => body.into_bytes(),
                Some(_) => return Err(failed("the server has ended the replication")),
                None if self.heard.elapsed() > SILENCE_MAX => {
                    return Err(failed("the server does not respond"));
                }
                None => return Ok(None),
            };
            self.heard = deadline;
            match (bytes.try_get_u8(), bytes.try_get_u64()) {
                // The end of the log and the server's clock follow.
                (Ok(b'w'), Ok(lsn)) if bytes.len() > 16 => {
                    return Ok(Some(Frame::Data(lsn, bytes.split_off(16))));
                }
                (Ok(b'k'), Ok(_)) if self.transaction.is_some() => {}
                (Ok(b'k'), Ok(lsn)) => return Ok(Some(Frame::Idle(lsn))),
                _ => return Err(failed("a replication message is malformed")),
            }
        }
    }
}
