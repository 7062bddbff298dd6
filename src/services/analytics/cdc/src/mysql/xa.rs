//! XA transactions, whose changes the log has at XA PREPARE, and which take effect at XA COMMIT.
//!
//! **Invariant:** their changes count as those of the committing transaction, so positions and
//! snapshots need no special case. They come from memory, or else from the log at their stored
//! start, or else from a search of the log for that start.
//!
//! Copying prepared changes to the state topic would double the writes, and would still need that
//! search for a transaction from before the job began.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use super::binlog::{Binlog, FIRST_OFFSET};
use super::catalog::Collations;
use super::connection::{Connection, failed};
use super::position::{Coordinates, Position};
use super::server::{self, Server};
use super::stream::{Message, Stream};
use crate::Result;

/// The memory for the changes of all transactions. Changes that do not fit are read again.
const HELD_BYTES_MAX: usize = 16 << 20;
/// The prepared transactions that are remembered. Further ones need a search.
const PREPARED_MAX: usize = 1000;
/// Estimates of the memory for a message besides its event, and for each byte of a parsed
/// statement.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
const STATEMENT_EXPANSION: usize = 64;

fn is_change(message: &Message) -> bool {
    matches!(
        message,
        Message::TableMap(_)
            | Message::Rows(_)
            | Message::Statement(_)
            | Message::Rollback
            | Message::Unknown(_)
    )
}

/// The changes of one transaction.
#[derive(Default)]
struct HeldChanges {
    messages: VecDeque<Message>,
    bytes: usize,
}

/// A pass over the last files of the log, up to a commit.
struct Search {
    stream: Stream,
    /// The number of files. It doubles with each pass.
    files: usize,
    prepared: BTreeMap<String, Coordinates>,
}

/// The place from which the changes of a committed transaction come.
enum Replay {
    Memory(VecDeque<Message>),
    Log(Box<Stream>, Coordinates),
    Search(Box<Search>),
    Purged,
}

/// The result of a step through a committed transaction.
pub(super) enum Replayed {
    Change(Message),
    /// The log no longer has the changes of this XID.
    Purged(String),
    Nothing,
}

/// The XA transactions of a stream.
pub(super) struct XaTransactions {
    server: Server,
    /// The ID for reading the log again. With the main stream's ID, the server would disconnect
    /// that stream.
    replica_id: u32,
    collations: Collations,
    /// The changes of the stream's open transaction, unless they do not fit.
    open: Option<HeldChanges>,
    held: BTreeMap<String, HeldChanges>,
    held_bytes: usize,
    /// The transaction whose commit the stream has just read, with its XID.
    committed: Option<(String, Replay)>,
}

impl XaTransactions {
    pub(super) fn new(server: Server, replica_id: u32, collations: Collations) -> Self {
        Self {
            server,
            replica_id,
            collations,
            open: None,
            held: BTreeMap::new(),
            held_bytes: 0,
            committed: None,
        }
    }

    /// Returns whether the stream must wait for the rest of [`Self::replay`].
    pub(super) fn is_replaying(&self) -> bool {
        self.committed.is_some()
    }

    /// Takes the stream's last message, and returns it unless it belongs to an XA transaction.
    pub(super) fn filter(
        &mut self,
        message: Message,
        stream: &Stream,
        position: &mut Position,
    ) -> Result<Option<Message>> {
        match message {
            Message::Begin => {
                self.open = Some(HeldChanges::default());
                return Ok(Some(message));
            }
            Message::Prepare(xid) => self.prepare(xid, stream, position),
            Message::Complete {
                xid,
                is_committed: false,
            } => self.forget(&xid, position),
            Message::Complete { xid, .. } => {
                let replay = self.find_changes(&xid, stream, position)?;
                self.committed = Some((xid, replay));
            }
            _ if stream.transaction.is_xa && is_change(&message) => {
                self.hold(message, stream.event_bytes);
            }
            _ => return Ok(Some(message)),
        }
        Ok(None)
    }

    /// Remembers the start of the transaction that has just been prepared, and keeps its changes in
    /// memory if they fit.
    fn prepare(&mut self, xid: String, stream: &Stream, position: &mut Position) {
        self.forget(&xid, position);
        if position.prepared.len() < PREPARED_MAX {
            let start = stream.transaction_start();
            position.prepared.insert(xid.clone(), start);
        }

        let Some(mut changes) = self.open.take() else {
            return;
        };
        changes.bytes += MESSAGE_OVERHEAD_BYTES + xid.len();
        if self.held_bytes + changes.bytes <= HELD_BYTES_MAX {
            self.held_bytes += changes.bytes;
            self.held.insert(xid, changes);
        }
    }

    /// Returns the cheapest source of the changes of the transaction that has just committed.
    fn find_changes(&mut self, xid: &str, stream: &Stream, position: &Position) -> Result<Replay> {
        // A commit in one phase ends the open transaction itself.
        if stream.transaction.is_xa {
            return match self.open.take() {
                Some(changes) => Ok(Replay::Memory(changes.messages)),
                None => self.read_again(stream.transaction_start()),
            };
        }

        if let Some(changes) = self.release(xid) {
            return Ok(Replay::Memory(changes.messages));
        }
        match position.prepared.get(xid) {
            Some(start) => self.read_again(start.clone()),
            None => self.search(0, stream),
        }
    }

    /// Keeps a change of the open transaction, or discards all its changes if they do not fit.
    fn hold(&mut self, message: Message, event_bytes: usize) {
        let Some(open) = &mut self.open else {
            return;
        };

        let content_bytes = match message {
            Message::Statement(_) => event_bytes * STATEMENT_EXPANSION,
            _ => event_bytes,
        };
        open.bytes += MESSAGE_OVERHEAD_BYTES + content_bytes;
        open.messages.push_back(message);
        if self.held_bytes + open.bytes > HELD_BYTES_MAX {
            self.open = None;
        }
    }

    fn release(&mut self, xid: &str) -> Option<HeldChanges> {
        let changes = self.held.remove(xid)?;
        self.held_bytes -= changes.bytes;
        Some(changes)
    }

    fn forget(&mut self, xid: &str, position: &mut Position) {
        self.release(xid);
        position.prepared.remove(xid);
    }

    /// Opens a second connection to the server, and lists its files.
    fn connect(&self) -> Result<(Vec<Coordinates>, Connection)> {
        let mut connection = self.server.connect()?;
        Ok((server::files(&mut connection)?, connection))
    }

    fn open_stream(&self, connection: Connection, coordinates: Coordinates) -> Result<Stream> {
        let start = Position {
            coordinates,
            ..Position::default()
        };
        let binlog = Binlog::open(connection, self.replica_id, &start).map_err(failed)?;
        Ok(Stream::new(binlog, self.collations.clone()))
    }

    fn read_again(&self, start: Coordinates) -> Result<Replay> {
        let (files, connection) = self.connect()?;
        if !files.iter().any(|log| log.file == start.file) {
            return Ok(Replay::Purged);
        }

        let stream = self.open_stream(connection, start.clone())?;
        Ok(Replay::Log(Box::new(stream), start))
    }

    /// Starts a pass over more files than were `searched`, up to the commit that `main` has just
    /// read.
    fn search(&self, searched: usize, main: &Stream) -> Result<Replay> {
        let (mut all, connection) = self.connect()?;
        all.retain(|log| log.number <= main.binlog.coordinates.number);
        if all.len() <= searched {
            return Ok(Replay::Purged);
        }

        let files = (searched * 2).clamp(1, all.len());
        let start = Coordinates {
            offset: FIRST_OFFSET.into(),
            ..all[all.len() - files].clone()
        };
        Ok(Replay::Search(Box::new(Search {
            stream: self.open_stream(connection, start)?,
            files,
            prepared: BTreeMap::new(),
        })))
    }

    /// Reads at most one event for the transaction whose commit `main` has just read.
    pub(super) fn replay(
        &mut self,
        main: &Stream,
        position: &mut Position,
        deadline: Instant,
    ) -> Result<Replayed> {
        let (xid, mut replay) = self.committed.take().expect("it is replaying");

        let message = match &mut replay {
            Replay::Memory(messages) => messages.pop_front().or(Some(Message::End)),
            // Beyond 4 GiB, the server can only send a file from its start.
            Replay::Log(stream, start) => {
                let message = stream.next(deadline).map_err(failed)?;
                message.filter(|_| stream.binlog.coordinates > *start)
            }
            // The search includes the commit's first event, because all events of a compressed
            // transaction have the offset of its end.
            Replay::Search(search)
                if search.stream.binlog.coordinates <= main.transaction_start() =>
            {
                search.step(&xid, deadline)?;
                None
            }
            Replay::Search(search) => {
                replay = self.finish_pass(search, &xid, main, position)?;
                None
            }
            Replay::Purged => {
                self.forget(&xid, position);
                return Ok(Replayed::Purged(xid));
            }
        };

        match message {
            Some(Message::End) => self.forget(&xid, position),
            _ => self.committed = Some((xid, replay)),
        }
        match message {
            Some(message) if is_change(&message) => Ok(Replayed::Change(message)),
            _ => Ok(Replayed::Nothing),
        }
    }

    /// Ends a pass that has reached the commit of `xid`. Returns the transaction's changes if the
    /// pass has found their start, or else a longer pass.
    fn finish_pass(
        &self,
        search: &mut Search,
        xid: &str,
        main: &Stream,
        position: &mut Position,
    ) -> Result<Replay> {
        let start = search.prepared.get(xid).cloned();

        // One search serves all transactions that were prepared before a snapshot.
        let capacity = PREPARED_MAX.saturating_sub(position.prepared.len());
        let found = std::mem::take(&mut search.prepared);
        position.prepared.extend(found.into_iter().take(capacity));

        match start {
            Some(start) => self.read_again(start),
            None => self.search(search.files, main),
        }
    }
}

impl Search {
    /// Reads one event, and keeps track of the transactions that are prepared.
    fn step(&mut self, wanted: &str, deadline: Instant) -> Result<()> {
        match self.stream.next(deadline).map_err(failed)? {
            Some(Message::Prepare(xid)) if xid == wanted || self.prepared.len() < PREPARED_MAX => {
                self.prepared.insert(xid, self.stream.transaction_start());
            }
            Some(Message::Prepare(xid) | Message::Complete { xid, .. }) => {
                self.prepared.remove(&xid);
            }
            _ => {}
        }
        Ok(())
    }
}
