//! The events of the binary log, checked and decompressed.

use std::io::{self, BufRead, BufReader, Cursor, Read as _};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mysql_common::binlog::consts::{BinlogVersion, EventType, TransactionPayloadCompressionType};
use mysql_common::binlog::events::{
    BinlogEventHeader, FormatDescriptionEvent, RotateEvent, TransactionPayloadEvent,
};
use mysql_common::binlog::{BinlogCtx, BinlogEvent};
use mysql_common::io::ParseBuf;
use mysql_common::packets::{ComBinlogDump, ComBinlogDumpGtid};

use super::connection::{Connection, is_eof, literal, malformed, serialized};
use super::gtid::Gtids;
use super::position::{Coordinates, Position};
use crate::transport::MESSAGE_BYTES_MAX;

/// The server sends a heartbeat each second.
const SILENCE_MAX: Duration = Duration::from_secs(120);
pub(super) const FIRST_OFFSET: u32 = 4;
const CHECKSUM_BYTES: usize = 4;
/// The user variables with which a replica states its abilities, by their old and new names.
const REPLICA_SETTINGS: &str = "SET @master_binlog_checksum = 'CRC32', @source_binlog_checksum = \
                                'CRC32', @master_heartbeat_period = 1000000000, \
                                @source_heartbeat_period = 1000000000, @mariadb_slave_capability \
                                = 4";

static FORMAT: LazyLock<FormatDescriptionEvent<'static>> =
    LazyLock::new(|| FormatDescriptionEvent::new(BinlogVersion::Version4));

pub(super) struct Event {
    pub(super) header: BinlogEventHeader,
    /// The bytes between the header and the checksum.
    pub(super) body: Bytes,
}

impl Event {
    pub(super) fn parse<'a, T: BinlogEvent<'a>>(&'a self) -> io::Result<T> {
        ParseBuf(&self.body).parse(BinlogCtx::new(
            BinlogEventHeader::LEN + self.body.len(),
            &FORMAT,
            self.header.event_type_raw(),
        ))
    }
}

fn read_exactly(source: impl io::Read, length: usize) -> io::Result<Bytes> {
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "an event has {length} bytes, and the limit is {MESSAGE_BYTES_MAX}"
        )));
    }

    let mut bytes = Vec::new();
    source.take(length as u64).read_to_end(&mut bytes)?;
    if bytes.len() == length {
        Ok(bytes.into())
    } else {
        Err(malformed())
    }
}

/// Decompresses the rows or the statement in an event of MariaDB: the size of a length, that
/// length, and a zlib stream.
pub(super) fn inflate(bytes: &[u8]) -> io::Result<Bytes> {
    let (first, rest) = bytes.split_first().ok_or_else(malformed)?;
    let length_size = usize::from(first & 7);
    let (length_bytes, stream) = rest.split_at_checked(length_size).ok_or_else(malformed)?;

    let mut length = 0;
    for byte in length_bytes {
        length = length << 8 | usize::from(*byte);
    }
    read_exactly(flate2::bufread::ZlibDecoder::new(stream), length)
}

/// A connection on which the server sends its log.
pub(super) struct Binlog {
    connection: Connection,
    has_checksums: bool,
    /// The rest of one of MySQL's compressed transactions.
    payload: Box<dyn BufRead>,
    /// The deadline of the last call that returned an event.
    last_event_at: Instant,
    /// The end of the last event.
    pub(super) coordinates: Coordinates,
    /// See [`Position::file_created`]. It is `None` between two files.
    pub(super) file_created: Option<u32>,
}

impl Binlog {
    /// Requests the events after a position, and possibly earlier ones. The server disconnects
    /// others with this replica ID.
    pub(super) fn open(
        mut connection: Connection,
        replica_id: u32,
        position: &Position,
    ) -> io::Result<Self> {
        connection.try_query::<0>(REPLICA_SETTINGS)?;

        let Coordinates { file, offset, .. } = &position.coordinates;
        let request = match &position.gtids {
            Some(Gtids::MySql(gtids)) => serialized(
                &ComBinlogDumpGtid::new(replica_id)
                    .with_pos(FIRST_OFFSET.into())
                    .with_sids(gtids.sids()?),
            ),
            Some(Gtids::MariaDb(gtids)) => {
                let state = literal(&gtids.to_string());
                connection.try_query::<0>(&format!("SET @slave_connect_state = {state}"))?;
                serialized(&ComBinlogDump::new(replica_id).with_pos(FIRST_OFFSET))
            }
            None => serialized(
                &ComBinlogDump::new(replica_id)
                    .with_filename(file.as_bytes())
                    .with_pos((*offset).try_into().unwrap_or(FIRST_OFFSET)),
            ),
        };
        connection.command(&request)?;

        Ok(Self {
            connection,
            has_checksums: true,
            payload: Box::new(io::empty()),
            last_event_at: Instant::now(),
            coordinates: Coordinates::default(),
            file_created: None,
        })
    }

    pub(super) fn is_mariadb(&self) -> bool {
        self.connection.is_mariadb
    }

    /// Returns the next event, or `None` at the deadline.
    pub(super) fn next(&mut self, deadline: Instant) -> io::Result<Option<Event>> {
        if !self.payload.fill_buf()?.is_empty() {
            self.last_event_at = deadline;
            return self.next_in_payload().map(Some);
        }

        let Some(packet) = self.connection.receive(deadline)? else {
            if self.last_event_at.elapsed() > SILENCE_MAX {
                return Err(io::Error::other("the server does not respond"));
            }
            return Ok(None);
        };
        if packet.is_empty() || is_eof(&packet) {
            return Err(io::Error::other("the server has ended the replication"));
        }

        // A status byte precedes the event.
        let event = self.verify(Bytes::from(packet).slice(1..))?;
        self.last_event_at = deadline;
        self.advance_past(&event)?;
        if event.header.event_type() == Ok(EventType::TRANSACTION_PAYLOAD_EVENT) {
            self.open_payload(&event)?;
        }
        Ok(Some(event))
    }

    /// Moves the coordinates to the end of `event`.
    fn advance_past(&mut self, event: &Event) -> io::Result<()> {
        let end = event.header.log_pos();
        let offset = self.coordinates.offset;
        match event.header.event_type() {
            Ok(EventType::ROTATE_EVENT) => {
                let rotate: RotateEvent<'_> = event.parse()?;
                self.coordinates = Coordinates::new(&rotate.name(), rotate.position())?;
                self.file_created = None;
            }
            // A heartbeat covers the transactions that the server has skipped.
            Ok(EventType::HEARTBEAT_EVENT) if event.body == self.coordinates.file => {
                self.coordinates.offset = offset.max(end.into());
            }
            Ok(EventType::HEARTBEAT_EVENT) => {}
            // An event that is not at this place in the file has no offset.
            _ if end == 0 => {}
            // The offset in the header wraps in a file over 4 GiB.
            _ => self.coordinates.offset += u64::from(end.wrapping_sub(offset as u32)),
        }
        Ok(())
    }

    /// Starts to read the events inside a compressed transaction.
    fn open_payload(&mut self, event: &Event) -> io::Result<()> {
        let payload: TransactionPayloadEvent<'_> = event.parse()?;
        let bytes = Cursor::new(event.body.slice_ref(payload.payload_raw()));
        self.payload = match payload.algorithm() {
            TransactionPayloadCompressionType::NONE => Box::new(bytes),
            TransactionPayloadCompressionType::ZSTD => {
                Box::new(BufReader::new(zstd::Decoder::with_buffer(bytes)?))
            }
        };
        Ok(())
    }

    /// Reads the next event of a compressed transaction. Such an event has no checksum.
    fn next_in_payload(&mut self) -> io::Result<Event> {
        let header_bytes = read_exactly(&mut self.payload, BinlogEventHeader::LEN)?;
        let header: BinlogEventHeader = ParseBuf(&header_bytes).parse(())?;

        let body_length = (header.event_size() as usize)
            .checked_sub(BinlogEventHeader::LEN)
            .ok_or_else(malformed)?;
        let body = read_exactly(&mut self.payload, body_length)?;
        Ok(Event { header, body })
    }

    /// Splits an event into its header and body, and checks its checksum.
    fn verify(&mut self, mut bytes: Bytes) -> io::Result<Event> {
        let header: BinlogEventHeader = ParseBuf(&bytes).parse(())?;
        let checksum_start = bytes.len() - CHECKSUM_BYTES;

        if header.event_type() == Ok(EventType::FORMAT_DESCRIPTION_EVENT) {
            // The byte before this event's checksum names the algorithm for the whole file.
            self.has_checksums = bytes[checksum_start - 1] == 1;
            self.file_created = Some(header.timestamp());
        } else if self.has_checksums {
            let checksum = bytes.split_off(checksum_start);
            let mut crc = flate2::Crc::new();
            crc.update(&bytes);
            if checksum != crc.sum().to_le_bytes()[..] || checksum_start < BinlogEventHeader::LEN {
                return Err(io::Error::other(format!(
                    "the event at offset {} of {} is corrupt",
                    self.coordinates.offset, self.coordinates.file
                )));
            }
        }

        let body = bytes.slice(BinlogEventHeader::LEN..);
        Ok(Event { header, body })
    }
}
