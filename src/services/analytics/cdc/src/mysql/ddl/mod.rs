//! What logged statements do to tables. Nothing here does I/O.
//!
//! The log has no rows for DDL, only its text. A [`Statement`] lists the tables that the text
//! affects. For an `ALTER TABLE`, a [`Migration`] then applies each clause to the table's
//! [`TableDeclaration`]. It yields either the new columns, if the rows are known to be the same, or
//! the reason why the table must be read again. Whatever is not understood counts as the latter, so
//! a gap in this grammar costs a snapshot and never a row.
//!
//! No schema history is needed, because the log describes each table before its rows. The grammar
//! is ours, because sqlparser lacks table options, partitions, `CONVERT TO` and MariaDB's
//! additions.

mod alteration;
mod declaration;
mod migration;
mod statement;
#[cfg(test)]
pub(super) mod tests;
mod tokens;

pub(super) use self::alteration::Alteration;
pub(super) use self::declaration::{ColumnDeclaration, DataType, TableDeclaration, charset_of};
pub(super) use self::migration::{Migrated, Migration};
pub(super) use self::statement::{Action, Session, Statement, has_cascade};
