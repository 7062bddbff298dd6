//! Version 1 of PostgreSQL's "Logical Replication Message Formats".

use bytes::Buf as _;

use super::shape::Field;
use crate::envelope::Change;

/// PostgreSQL's epoch, the start of 2000, in Unix microseconds.
pub(super) const EPOCH_MICROS: i64 = 946_684_800_000_000;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cell<'a> {
    Null,
    /// A value that is stored out of line (TOAST), and is the same as before.
    Unchanged,
    /// A column of an old row that is not in the replica identity.
    Omitted,
    Text(&'a str),
}

impl<'a> Cell<'a> {
    pub(super) fn text(&self) -> Option<&'a str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }
}

pub(super) type Tuple<'a> = Vec<Cell<'a>>;

#[derive(Clone, Copy, Default)]
pub(super) struct Transaction {
    /// The start of its commit record.
    pub(super) commit_lsn: u64,
    /// The Unix time of its commit.
    pub(super) micros: i64,
    pub(super) id: u32,
}

/// The columns of a table as of the following changes.
pub(super) struct Relation {
    pub(super) oid: u32,
    pub(super) fields: Vec<Field>,
    /// The columns of the replica identity, or `None` if that is the whole row.
    pub(super) identity: Option<Vec<String>>,
}

pub(super) enum Message<'a> {
    Begin(Transaction),
    Commit {
        end_lsn: u64,
    },
    Relation(Relation),
    /// Changes with the OIDs of their tables. Only a TRUNCATE has several.
    Changes(Vec<(u32, Change<Tuple<'a>>)>),
    /// The name of a type or of an origin.
    Other,
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn byte(&mut self) -> Option<u8> {
        self.0.try_get_u8().ok()
    }

    fn int(&mut self) -> Option<u32> {
        self.0.try_get_u32().ok()
    }

    fn long(&mut self) -> Option<u64> {
        self.0.try_get_u64().ok()
    }

    fn text(&mut self, bytes: usize) -> Option<&'a str> {
        str::from_utf8(self.0.split_off(..bytes)?).ok()
    }

    fn name(&mut self) -> Option<&'a str> {
        self.text(1 + self.0.iter().position(|byte| *byte == 0)?)?
            .strip_suffix('\0')
    }

    /// Reads a tuple after its tag: N for a new row, O for an old row and K for an old key.
    fn tuple(&mut self) -> Option<Tuple<'a>> {
        let tag = self.byte()?;
        let count = self.0.try_get_u16().ok()?;
        let cells = (0..count).map(|_| match self.byte()? {
            b'n' if tag != b'N' => Some(Cell::Omitted),
            b'n' => Some(Cell::Null),
            b'u' => Some(Cell::Unchanged),
            b't' => self
                .int()
                .and_then(|bytes| self.text(bytes as usize))
                .map(Cell::Text),
            _ => None,
        });
        cells.collect()
    }

    /// Reads an insert, an update or a delete, after its `tag`.
    fn row_change(&mut self, tag: u8) -> Option<Message<'a>> {
        let oid = self.int()?;
        let first = self.tuple()?;

        // An update has the old row only if the key has changed, or the replica identity is full.
        let change = match tag {
            b'I' => Change::Insert(first),
            b'D' => Change::Delete(first),
            _ if self.0.is_empty() => Change::Update(None, first),
            _ => Change::Update(Some(first), self.tuple()?),
        };
        Some(Message::Changes(vec![(oid, change)]))
    }

    fn truncation(&mut self) -> Option<Message<'a>> {
        let count = self.int()?;
        let _options = self.byte()?;

        let mut changes = Vec::new();
        for _ in 0..count {
            changes.push((self.int()?, Change::Truncate));
        }
        Some(Message::Changes(changes))
    }

    fn relation(&mut self) -> Option<Relation> {
        let oid = self.int()?;
        let _schema = self.name()?;
        let _name = self.name()?;
        let kind = self.byte()?;

        let mut fields = Vec::new();
        let mut identity = Vec::new();
        for _ in 0..self.0.try_get_u16().ok()? {
            let flags = self.byte()?;
            let name = self.name()?.to_owned();
            let is_in_identity = flags & 1 == 1;
            if is_in_identity {
                identity.push(name.clone());
            }
            fields.push(Field {
                name,
                type_oid: self.int()?,
                type_modifier: self.int()?.cast_signed(),
            });
        }

        Some(Relation {
            oid,
            fields,
            identity: (kind != b'f').then_some(identity),
        })
    }
}

/// Returns `None` for an unknown or malformed message.
pub(super) fn parse(bytes: &[u8]) -> Option<Message<'_>> {
    let mut reader = Reader(bytes);
    Some(match reader.byte()? {
        b'B' => Message::Begin(Transaction {
            commit_lsn: reader.long()?,
            micros: reader.long()?.cast_signed().checked_add(EPOCH_MICROS)?,
            id: reader.int()?,
        }),
        b'C' => {
            let _flags = reader.byte()?;
            let _commit_lsn = reader.long()?;
            let end_lsn = reader.long()?;
            Message::Commit { end_lsn }
        }
        b'R' => Message::Relation(reader.relation()?),
        tag @ (b'I' | b'U' | b'D') => reader.row_change(tag)?,
        b'T' => reader.truncation()?,
        b'Y' | b'O' => Message::Other,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn rejects_truncated_and_unknown_messages() {
        let insert = b"I\0\0\0\x07N\0\x02nt\0\0\0\x02ab";
        assert!(parse(insert).is_some());
        assert!((0..insert.len()).all(|end| parse(&insert[..end]).is_none()));
        assert!(parse(b"S\0\0\0\x01\x01").is_none() && parse(b"T\xff\xff\xff\xff\0").is_none());
    }
}
