//! Markers: records with which a capture tells the readers of a topic about its table as a whole.
//!
//! A marker has neither a key nor a value, so readers of Debezium's format skip it as they skip a
//! tombstone. Its content is in its headers. A topic that is compacted, or that has several
//! partitions, gets no markers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The header that holds a [`Marker`] as JSON.
pub const MARKER_HEADER: &str = "__tailwater.marker";

/// The header of a [`Marker::Columns`] that holds the *template*: a record value in the topic's
/// encoding, with `op` set to `r`. Its schema has the table's current columns. In its row, each
/// column in [`ColumnChanges::filled`] has the value of the existing rows, and the other columns
/// have no meaning.
pub const MARKER_TEMPLATE_HEADER: &str = "__tailwater.template";

/// An event of a captured table that is not a change of a row.
///
/// ```
/// use tailwater_analytics_api::Marker;
///
/// let marker: Marker = serde_json::from_str(r#"{"type": "reload-end"}"#)?;
/// assert_eq!(marker, Marker::ReloadEnd);
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Marker {
    /// The table is read again. The records from here to the [`Marker::ReloadEnd`], which are
    /// snapshot rows mixed with logged changes, make up the whole table. Its key and its columns
    /// may differ from those of earlier records. A second start abandons an unfinished reload.
    ReloadStart,
    /// The reload is complete. A row that has had no record since the last [`Marker::ReloadStart`]
    /// no longer exists.
    ReloadEnd,
    /// The table has new columns, and has kept its rows. It also announces an empty table.
    Columns(ColumnChanges),
}

/// How the columns of earlier records map to those of later ones. The names are those of the
/// records' fields. Drops apply first, then all renames at once, and then the fills.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnChanges {
    /// The columns that no longer exist, by their old names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<String>,
    /// The new name of each renamed column, by its old name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub renamed: BTreeMap<String, String>,
    /// The new columns in which all existing rows have the template's value. In any other new
    /// column they have null.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filled: Vec<String>,
}
