//! Applies the job's settings to the rows that a source reads.
//!
//! A source passes whole rows, with the types of Debezium's default settings. `columns` leaves out,
//! masks (`mask`) and converts (`time`) their values before any record is built, so that no key,
//! header or marker can have the original ones. `unwrap` replaces the envelope with the row.
//! `history` remembers a table's columns, to notice when a rule stops applying to one.

mod columns;
mod history;
mod mask;
mod time;
mod unwrap;

pub(crate) use self::columns::{ColumnSettings, RowFormat};
pub(crate) use self::history::ColumnHistory;
pub(crate) use self::time::{CONNECT_DATE, CONNECT_TIME, CONNECT_TIMESTAMP};
pub(crate) use self::unwrap::Unwrapper;

/// The reason why the settings cannot be applied to a table.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FormatError {
    #[error(
        "column {0} is part of the key, so it can be hashed but not excluded or masked otherwise \
         (--key-columns chooses another key)"
    )]
    HiddenKey(String),
    #[error(
        "column {0} has neither text nor bytes, so it cannot be truncated; choose another mask, or \
         add it to --text-columns"
    )]
    NotTruncatable(String),
    #[error("the settings exclude all of its columns")]
    NoColumns,
    #[error("the settings name its column {0}, which does not exist")]
    UnknownColumn(String),
    #[error(
        "column {new} may have the values of {old}, which is excluded or masked. Add it to \
         --exclude-columns or --mask-columns with a rule that hides as much, or to \
         --expose-columns to capture it as it is"
    )]
    Renamed { old: String, new: String },
    #[error("the envelope has no field {0} that could be added to its records")]
    UnknownField(String),
    #[error("its records would have two fields with the name {0}")]
    DuplicateField(String),
}
