//! Points in the binary log.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use super::connection::malformed;
use super::gtid::Gtids;

/// A point in one server's log.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Coordinates {
    /// The file's extension.
    pub(super) number: u32,
    pub(super) offset: u64,
    pub(super) file: String,
}

impl Coordinates {
    pub(super) fn new(file: &str, offset: u64) -> io::Result<Self> {
        let number = file
            .rsplit_once('.')
            .and_then(|(_, suffix)| suffix.parse().ok())
            .ok_or_else(malformed)?;
        Ok(Self {
            number,
            offset,
            file: file.to_owned(),
        })
    }

    pub(super) fn parse(file: &str, offset: &str) -> io::Result<Self> {
        Self::new(file, offset.parse().map_err(|_| malformed())?)
    }

    /// Returns the position for the job's status.
    pub(super) fn packed(&self) -> u64 {
        u64::from(self.number) << 32 | self.offset.min(u32::MAX.into())
    }
}

/// The part of the log that has been captured.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Position {
    /// The server to which the coordinates refer.
    pub(super) server: String,
    /// A point between transactions. It is empty until the stream has found the GTIDs in the log.
    pub(super) coordinates: Coordinates,
    /// When that file was created, in Unix seconds. After a reset of the log, another file has its
    /// name.
    pub(super) file_created: Option<u32>,
    /// The transactions before that point, if all have a GTID. They identify the point on other
    /// servers.
    pub(super) gtids: Option<Gtids>,
    /// The changes of each table that have been captured from the next transaction, and its GTID.
    pub(super) changes: BTreeMap<String, u64>,
    pub(super) next_gtid: Option<String>,
    /// The start of prepared XA transactions, by XID. The log is searched for those that are not
    /// here.
    pub(super) prepared: BTreeMap<String, Coordinates>,
}
