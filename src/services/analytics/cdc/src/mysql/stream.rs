//! The transactions in the binary log.

use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

use bytes::Bytes;
use mysql_common::binlog::consts::{EventFlags, EventType};
use mysql_common::binlog::events::{
    AnonymousGtidEvent, ExecuteLoadQueryEvent, GtidEvent, QueryEvent, StatusVarVal,
};
use mysql_common::constants::SqlMode;
use mysql_common::io::ParseBuf;
use uuid::Uuid;

use super::binlog::{Binlog, Event, inflate};
use super::catalog::Collations;
use super::connection::malformed;
use super::ddl::{Session, Statement};
use super::position::Coordinates;
use super::table_map::{TableMap, is_set};
use super::types::{Cell, similar_encoding};
use crate::envelope::Change;

/// MariaDB's own types of events.
const ANNOTATE_ROWS: u8 = 160;
const BINLOG_CHECKPOINT: u8 = 161;
const GTID: u8 = 162;
const GTID_LIST: u8 = 163;
const START_ENCRYPTION: u8 = 164;
const QUERY_COMPRESSED: u8 = 165;
const WRITE_ROWS_COMPRESSED: u8 = 166;
const UPDATE_ROWS_COMPRESSED: u8 = 167;
const DELETE_ROWS_COMPRESSED: u8 = 168;
/// The flag of MariaDB's GTID event for a single statement.
const STANDALONE: u8 = 1;
/// The flag for the first phase of an XA transaction.
const PREPARED_XA: u8 = 64;
/// The bit of MariaDB's SQL mode `EMPTY_STRING_IS_NULL`.
const EMPTY_STRING_IS_NULL: u64 = 1 << 32;
/// The size of the sequence number, the domain and the flags that start MariaDB's GTID event.
const GTID_FIELDS_BYTES: usize = 13;
/// The log has an XID as two strings of up to 64 bytes in hexadecimal, and a number.
const XID_BYTES_MAX: usize = 320;

/// What the log has shown of a transaction so far.
#[derive(Default)]
pub(super) struct Transaction {
    pub(super) gtid: Option<String>,
    pub(super) commit_micros: i64,
    pub(super) server_id: u32,
    pub(super) thread: Option<u32>,
    /// The changes so far of each captured table.
    pub(super) changes: BTreeMap<String, u64>,
    /// Whether the transaction has an explicit end. Otherwise it is one statement.
    is_explicit: bool,
    xid: Option<String>,
    /// Whether the changes are those of an XA transaction, which can still be rolled back.
    pub(super) is_xa: bool,
    /// Whether the transaction is the `XA COMMIT` of an earlier one.
    pub(super) is_xa_commit: bool,
    /// The offset of its first event.
    offset: u64,
}

impl Transaction {
    /// Returns what stands for the transaction of a snapshot's rows.
    pub(super) fn at(commit_micros: i64) -> Self {
        Self {
            commit_micros,
            ..Self::default()
        }
    }

    /// Returns the message for its last event, unless that is a rollback.
    fn end(&mut self, has_two_phases: bool) -> Message {
        let xid = self.xid.take().unwrap_or_default();
        if !self.is_xa {
            Message::Other
        } else if has_two_phases {
            Message::Prepare(xid)
        } else {
            Message::Complete {
                xid,
                is_committed: true,
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Operation {
    Insert,
    Update,
    Delete,
}

impl Operation {
    /// Returns what an event does to its rows, unless it has none.
    fn of(event: &Event) -> Option<Self> {
        use EventType as Type;

        match event.header.event_type().map_err(u8::from) {
            Ok(Type::WRITE_ROWS_EVENT | Type::WRITE_ROWS_EVENT_V1) | Err(WRITE_ROWS_COMPRESSED) => {
                Some(Self::Insert)
            }
            Ok(
                Type::UPDATE_ROWS_EVENT
                | Type::UPDATE_ROWS_EVENT_V1
                | Type::PARTIAL_UPDATE_ROWS_EVENT,
            )
            | Err(UPDATE_ROWS_COMPRESSED) => Some(Self::Update),
            Ok(Type::DELETE_ROWS_EVENT | Type::DELETE_ROWS_EVENT_V1)
            | Err(DELETE_ROWS_COMPRESSED) => Some(Self::Delete),
            _ => None,
        }
    }
}

/// The unread rows of an event.
pub(super) struct Rows {
    pub(super) table_id: u64,
    /// The number of the next row.
    pub(super) index: u32,
    operation: Operation,
    /// The number of columns, if the images have all of them in full.
    width: Option<usize>,
    is_compressed: bool,
    data: Bytes,
}

impl Rows {
    fn new(event: &Event, operation: Operation) -> Option<Self> {
        let mut body = ParseBuf(&event.body);
        let kind = event.header.event_type_raw();
        let is_compressed = kind >= WRITE_ROWS_COMPRESSED;

        // The ID has six bytes, and two bytes of flags follow it.
        let table_id = body.checked_eat_u64_le()? % (1 << 48);

        // Version 2 of the event has extra data, whose length includes its own two bytes.
        if !is_compressed && kind >= EventType::WRITE_ROWS_EVENT as u8 {
            let extra_bytes = body.checked_eat_u16_le()?.checked_sub(2)?;
            body.checked_eat(extra_bytes.into())?;
        }

        // Each row image has a bitmap of the columns that are present.
        let width = body.checked_eat_lenenc_int()? as usize;
        let image_count = if operation == Operation::Update { 2 } else { 1 };
        let mut is_full = kind != EventType::PARTIAL_UPDATE_ROWS_EVENT as u8;
        for _ in 0..image_count {
            let present = body.checked_eat(width.div_ceil(8))?;
            is_full &= (0..width).all(|column| is_set(present, column));
        }

        Some(Self {
            table_id,
            index: 0,
            operation,
            width: is_full.then_some(width),
            is_compressed,
            data: event.body.slice_ref(body.0),
        })
    }

    /// Returns the next row's change, or `None` after the last.
    pub(super) fn next(
        &mut self,
        map: &TableMap,
    ) -> io::Result<Option<Change<Vec<Cell<'static>>>>> {
        if self.width != Some(map.width()) {
            return Err(io::Error::other(
                "a session has changed binlog_row_image or binlog_row_value_options",
            ));
        }
        if std::mem::take(&mut self.is_compressed) {
            self.data = inflate(&self.data)?;
        }
        if self.data.is_empty() {
            return Ok(None);
        }

        let data = &mut ParseBuf(&self.data);
        let change = match self.operation {
            Operation::Insert => Change::Insert(map.row(data)?),
            Operation::Update => Change::Update(Some(map.row(data)?), map.row(data)?),
            Operation::Delete => Change::Delete(map.row(data)?),
        };
        self.data = self.data.slice_ref(data.0);
        self.index += 1;
        Ok(Some(change))
    }
}

/// The meaning of an event for the capture.
pub(super) enum Message {
    Begin,
    TableMap(Event),
    Rows(Rows),
    Statement(Statement),
    /// Some logged rows of this transaction have been undone.
    Rollback,
    /// The end of the first phase of the XA transaction with this XID.
    Prepare(String),
    /// The outcome of an XA transaction. A commit in one phase has no `Prepare` before it.
    Complete {
        xid: String,
        is_committed: bool,
    },
    /// The end of a transaction.
    End,
    /// An event between transactions.
    Idle,
    /// An event that may stand for any change.
    Unknown(u8),
    Other,
}

pub(super) struct Stream {
    pub(super) binlog: Binlog,
    /// The open transaction, or the one that has just ended.
    pub(super) transaction: Transaction,
    /// The start of the last event.
    pub(super) event_offset: u64,
    /// The size of the last event, after MySQL's decompression.
    pub(super) event_bytes: usize,
    collations: Collations,
    is_open: bool,
    /// Whether the last event has ended its transaction, so that [`Message::End`] comes next.
    is_ending: bool,
}

impl Stream {
    pub(super) fn new(binlog: Binlog, collations: Collations) -> Self {
        Self {
            binlog,
            transaction: Transaction::default(),
            event_offset: 0,
            event_bytes: 0,
            collations,
            is_open: false,
            is_ending: false,
        }
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.is_open
    }

    /// Returns the start of the open transaction.
    pub(super) fn transaction_start(&self) -> Coordinates {
        Coordinates {
            offset: self.transaction.offset,
            ..self.binlog.coordinates.clone()
        }
    }

    /// Returns the next message, or `None` at the deadline.
    pub(super) fn next(&mut self, deadline: Instant) -> io::Result<Option<Message>> {
        if std::mem::take(&mut self.is_ending) {
            self.is_open = false;
            return Ok(Some(Message::End));
        }

        self.event_offset = self.binlog.coordinates.offset;
        let Some(event) = self.binlog.next(deadline)? else {
            return Ok(None);
        };
        self.event_bytes = event.body.len();
        self.interpret(event).map(Some)
    }

    fn interpret(&mut self, event: Event) -> io::Result<Message> {
        use EventType as Type;

        if let Some(operation) = Operation::of(&event) {
            let rows = Rows::new(&event, operation).ok_or_else(malformed)?;
            return Ok(Message::Rows(rows));
        }

        // The library does not know MariaDB's own types, so they appear as errors.
        match event.header.event_type().map_err(u8::from) {
            Ok(Type::GTID_EVENT | Type::GTID_TAGGED_LOG_EVENT | Type::ANONYMOUS_GTID_EVENT)
            | Err(GTID) => {
                self.transaction = begin(&event)?;
                self.is_open = true;
                let end = self.binlog.coordinates.offset;
                self.transaction.offset = end.saturating_sub(event.header.event_size().into());
                Ok(Message::Begin)
            }
            Ok(Type::QUERY_EVENT) | Err(QUERY_COMPRESSED) => self.query(&event),
            Ok(Type::EXECUTE_LOAD_QUERY_EVENT) => {
                let load = event.parse::<ExecuteLoadQueryEvent<'_>>()?;
                let session = self.session(&event, &load.schema());
                let statement = Statement::parse(&load.query(), &session);
                Ok(Message::Statement(statement))
            }
            Ok(Type::TABLE_MAP_EVENT) => Ok(Message::TableMap(event)),
            Ok(kind @ (Type::XID_EVENT | Type::XA_PREPARE_LOG_EVENT)) => {
                self.is_ending = true;
                let has_two_phases =
                    kind == Type::XA_PREPARE_LOG_EVENT && event.body.first() == Some(&0);
                Ok(self.transaction.end(has_two_phases))
            }
            // A file ends inside a transaction if the server has crashed.
            Ok(Type::ROTATE_EVENT) if self.is_open => {
                self.is_ending = true;
                self.transaction.gtid = None;
                Ok(Message::Rollback)
            }
            _ if !is_ignorable(&event) => Ok(Message::Unknown(event.header.event_type_raw())),
            _ if self.is_open => Ok(Message::Other),
            _ => Ok(Message::Idle),
        }
    }

    /// Returns the defaults of the session that has logged `event`.
    fn session(&self, event: &Event, database: &str) -> Session {
        let flags = event.header.flags();
        Session {
            database: database.to_owned(),
            mode: SqlMode::empty(),
            is_mariadb: self.binlog.is_mariadb(),
            is_utf8: false,
            is_empty_string_null: false,
            uses_temporary_table: flags.contains(EventFlags::LOG_EVENT_THREAD_SPECIFIC_F),
        }
    }

    fn query(&mut self, event: &Event) -> io::Result<Message> {
        let query = event.parse::<QueryEvent<'_>>()?;
        let bytes = match event.header.event_type_raw() {
            QUERY_COMPRESSED => inflate(query.query_raw())?,
            _ => event.body.slice_ref(query.query_raw()),
        };

        let mut session = self.session(event, &query.schema());
        let mut client_encoding = None;
        for variable in query.status_vars().iter() {
            match variable.get_value() {
                Ok(StatusVarVal::SqlMode(flags)) => {
                    session.mode = flags.get();
                    session.is_empty_string_null =
                        session.is_mariadb && flags.0 & EMPTY_STRING_IS_NULL != 0;
                }
                Ok(StatusVarVal::Charset { charset_client, .. }) => {
                    let charset = self.collations.get(&charset_client);
                    session.is_utf8 = charset.is_some_and(|charset| charset.starts_with("utf8"));
                    client_encoding = charset.and_then(|charset| similar_encoding(charset));
                }
                _ => {}
            }
        }

        // The statements that the server generates are UTF-8 in any case.
        let encoding = client_encoding.filter(|_| str::from_utf8(&bytes).is_err());
        let encoding = encoding.unwrap_or(encoding_rs::UTF_8);
        let (text, _) = encoding.decode_without_bom_handling(&bytes);

        self.transaction.thread = Some(query.thread_id());
        self.interpret_statement(&text, &session)
    }

    /// Returns the message for a statement, and notes whether it starts or ends a transaction.
    fn interpret_statement(&mut self, text: &str, session: &Session) -> io::Result<Message> {
        let (xa_verb, xid) = split_xa(text)?;
        let transaction = &mut self.transaction;
        transaction.is_explicit |= text == "BEGIN" || xa_verb == "START";
        transaction.is_xa |= xa_verb == "START";
        transaction.is_xa_commit |= xa_verb == "COMMIT";

        let is_end = |word: &str| matches!(word, "COMMIT" | "ROLLBACK");
        self.is_ending = !transaction.is_explicit || is_end(text) || is_end(xa_verb);

        let message = if text == "BEGIN" {
            Message::Other
        } else if text == "COMMIT" {
            transaction.end(false)
        } else if matches!(xa_verb, "START" | "END") {
            transaction.xid = Some(xid.to_owned());
            Message::Other
        } else if is_end(xa_verb) {
            Message::Complete {
                xid: xid.to_owned(),
                is_committed: xa_verb == "COMMIT",
            }
        } else if text.starts_with("ROLLBACK") {
            Message::Rollback
        } else {
            Message::Statement(Statement::parse(text, session))
        };
        Ok(message)
    }
}

/// Returns whether an event is known to change no rows, or says so in its flags.
fn is_ignorable(event: &Event) -> bool {
    use EventType as Type;

    let is_known = matches!(
        event.header.event_type().map_err(u8::from),
        Ok(Type::ROTATE_EVENT
            | Type::FORMAT_DESCRIPTION_EVENT
            | Type::STOP_EVENT
            | Type::HEARTBEAT_EVENT
            | Type::PREVIOUS_GTIDS_EVENT
            | Type::ROWS_QUERY_EVENT
            | Type::TRANSACTION_PAYLOAD_EVENT
            | Type::VIEW_CHANGE_EVENT
            | Type::INTVAR_EVENT
            | Type::RAND_EVENT
            | Type::BEGIN_LOAD_QUERY_EVENT
            | Type::APPEND_BLOCK_EVENT
            | Type::DELETE_FILE_EVENT
            | Type::USER_VAR_EVENT)
            | Err(ANNOTATE_ROWS | BINLOG_CHECKPOINT | GTID_LIST | START_ENCRYPTION)
    );
    let flags = event.header.flags();
    is_known || flags.contains(EventFlags::LOG_EVENT_IGNORABLE_F)
}

/// Returns the verb and the XID of an XA statement. Both are empty for any other.
fn split_xa(text: &str) -> io::Result<(&str, &str)> {
    let Some(rest) = text.strip_prefix("XA ") else {
        return Ok(("", ""));
    };

    let (verb, xid) = rest.split_once(' ').unwrap_or_default();
    if xid.len() > XID_BYTES_MAX {
        return Err(malformed());
    }
    Ok((verb, xid))
}

/// Returns the transaction that a GTID event starts.
fn begin(event: &Event) -> io::Result<Transaction> {
    let server_id = event.header.server_id();
    let mut transaction = Transaction {
        server_id,
        ..Transaction::default()
    };

    match event.header.event_type() {
        Ok(EventType::ANONYMOUS_GTID_EVENT) => {
            let anonymous: AnonymousGtidEvent = event.parse()?;
            transaction.commit_micros = anonymous.0.original_commit_timestamp().cast_signed();
        }
        Ok(_) => {
            let id: GtidEvent = event.parse()?;
            let source = Uuid::from_bytes(id.sid());
            let tag = id.tag().map(|tag| format!(":{tag}")).unwrap_or_default();
            transaction.gtid = Some(format!("{source}{tag}:{}", id.gno()));
            transaction.commit_micros = id.original_commit_timestamp().cast_signed();
        }
        // MariaDB's event also takes the place of MySQL's statements BEGIN and XA START.
        Err(_) => {
            let mut fields = ParseBuf(event.body.get(..GTID_FIELDS_BYTES).ok_or_else(malformed)?);
            let sequence = fields.eat_u64_le();
            let domain = fields.eat_u32_le();
            let flags = fields.eat_u8();

            transaction.gtid = Some(format!("{domain}-{server_id}-{sequence}"));
            transaction.commit_micros = i64::from(event.header.timestamp()) * 1_000_000;
            transaction.is_explicit = flags & STANDALONE == 0;
            transaction.is_xa = flags & PREPARED_XA != 0;
        }
    }
    Ok(transaction)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_the_xids_that_a_position_stores() {
        let commit = |bytes| format!("XA COMMIT X'{0}',X'{0}',{1}", "ab".repeat(bytes), i64::MAX);
        assert_eq!(split_xa(&commit(64)).unwrap().0, "COMMIT");
        assert!(split_xa(&commit(100)).is_err());
    }
}
