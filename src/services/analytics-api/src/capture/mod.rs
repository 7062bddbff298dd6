//! The rules of a capture: which tables and columns it reads, and where their records go.
//!
//! A [`CdcSpec`](crate::CdcSpec) has these rules as text. [`TableRules`] and [`ColumnRules`] are
//! their compiled forms, which do no I/O.
//!
//! Wherever the settings list schemas, tables or columns, an entry is one of these *patterns*:
//!
//! | Entry | Matches |
//! |---|---|
//! | `public.orders` | Exactly this name |
//! | `public.order*` | Any characters in place of `*` |
//! | `/public\.orders_\d+/` | A regular expression. As in Debezium, it must match the whole name, and ignores case |

mod columns;
mod format;
mod pattern;
mod tables;
mod verification;

pub use self::columns::{ColumnMask, ColumnRules, ColumnTreatment, Mask};
pub use self::format::{ChangeOperation, TimePrecision, Unwrap, UnwrappedDeletes};
pub use self::pattern::{Pattern, RuleError, check_pattern, is_pattern};
pub use self::tables::{LogicalTable, Route, TableRoute, TableRules};
pub use self::verification::{TableVerdict, VerifyRequest, VerifyStatus};
