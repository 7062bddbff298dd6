//! The settings of a *sink*: a background job of the analytics service that copies topics to an
//! Iceberg table, a Delta Lake table or Parquet files. A *secret* is a file with credentials on the
//! service's host, which the settings refer to by name.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The table that a sink writes, and how. Exactly one of `iceberg`, `delta` and `parquet` must be
/// set.
///
/// A location is an absolute path on the service's host, or a `file://`, `s3://`, `gs://` or
/// `az://` URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SinkSpec {
    /// The URL of an Iceberg REST catalog, without `/v1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iceberg: Option<String>,
    /// The location of a Delta Lake table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delta: Option<String>,
    /// The location of plain Parquet files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parquet: Option<String>,
    /// The Iceberg table, as `NAMESPACE.NAME`. `iceberg` requires this or `namespace`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    /// Instead of a topic, the change data capture job whose tables the sink merges, each into a
    /// table of its own. It is the job's name, or its topic prefix if it has one. `delta` is then
    /// the parent of the tables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capture: Option<String>,
    /// The Iceberg namespace for the tables of `capture`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The warehouse to request from the Iceberg catalog.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warehouse: Option<String>,
    /// The secret with the Iceberg catalog's credentials: a line `token=TOKEN` or
    /// `credential=CLIENT_ID:CLIENT_SECRET`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub catalog_secret: Option<String>,
    /// The secret with the bucket's settings, in lines such as `AWS_ACCESS_KEY_ID=...`. By default
    /// they come from the service's environment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_secret: Option<String>,
    /// Up to three fields, separated by commas: `hour`, `day` or `month` of the record's timestamp;
    /// `day(FIELD)` and so on for the time in a field; or a column's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition_by: Option<String>,
    /// The types of new columns, each as `FIELD=TYPE`. A nested field has a dotted name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<String>,
    /// The fields that are left out of the table, by their dotted names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// Whether `_key` is text, decoded with its schema if it has one. `_raw_key` then has the
    /// bytes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub decode_keys: bool,
    /// How records change the table. Versions that can only append reject this field, so the
    /// default is not stored.
    #[serde(skip_serializing_if = "SinkMode::is_append")]
    pub mode: SinkMode,
    /// Whether a merge lets keys move between partitions, and takes the later timestamp. Otherwise
    /// that stops the sink.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub order_by_timestamp: bool,
    /// Whether a merge rewrites each file that has a changed row, for readers that support neither
    /// position deletes nor deletion vectors.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub copy_on_write: bool,
    /// Whether the sink combines the small files of an Iceberg or Delta Lake table.
    /// [`SinkMode::Merge`] always does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub compact: bool,
    /// The compression of the Parquet files.
    pub compression: SinkCompression,
    /// The time between commits, from 100 ms to a day. The default is a minute.
    pub commit_interval_ms: u64,
    /// The policy for a record that does not fit the table.
    pub schema_mode: SchemaMode,
}

impl Default for SinkSpec {
    fn default() -> Self {
        Self {
            iceberg: None,
            delta: None,
            parquet: None,
            table: None,
            capture: None,
            namespace: None,
            warehouse: None,
            catalog_secret: None,
            storage_secret: None,
            partition_by: None,
            types: Vec::new(),
            exclude: Vec::new(),
            decode_keys: false,
            mode: SinkMode::Append,
            order_by_timestamp: false,
            copy_on_write: false,
            compact: false,
            compression: SinkCompression::default(),
            commit_interval_ms: 60_000,
            schema_mode: SchemaMode::default(),
        }
    }
}

impl SinkSpec {
    /// Returns the format and the table's name or location, such as `iceberg shop.orders`.
    #[must_use]
    pub fn destination(&self) -> String {
        let formats = [
            ("iceberg", &self.table),
            ("iceberg", &self.namespace),
            ("delta", &self.delta),
            ("parquet", &self.parquet),
        ];
        formats
            .iter()
            .find_map(|(format, name)| Some(format!("{format} {}", name.as_ref()?)))
            .unwrap_or_default()
    }

    /// Returns the pattern of the topics of [`SinkSpec::capture`], such as `shop.*.*`.
    #[must_use]
    pub fn capture_topics(&self) -> Option<String> {
        Some(format!("{}.*.*", self.capture.as_ref()?))
    }

    /// Returns the name of the table for a topic of [`SinkSpec::capture`]. It has only lower-case
    /// letters, digits and `_`, and does not start with `_`, because some catalogs require that.
    ///
    /// ```
    /// use tailwater_analytics_api::SinkSpec;
    ///
    /// let sink = SinkSpec { capture: Some("shop".to_owned()), ..SinkSpec::default() };
    /// assert_eq!(sink.table_name("shop.public.Orders").unwrap(), "public_orders");
    /// ```
    #[must_use]
    pub fn table_name(&self, topic: &str) -> Option<String> {
        let table = topic
            .strip_prefix(self.capture.as_ref()?)?
            .strip_prefix('.')?;
        let name = table.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
        Some(name.trim_start_matches('_').to_ascii_lowercase())
    }

    /// Returns the settings for the table to which the sink writes `topic`.
    #[must_use]
    pub fn for_topic(&self, topic: &str) -> Self {
        let mut spec = self.clone();
        if let Some(name) = self.table_name(topic) {
            let namespace = spec.namespace.take();
            spec.table = namespace.map(|namespace| format!("{namespace}.{name}"));
            let parent = self.delta.as_ref();
            spec.delta = parent.map(|parent| format!("{}/{name}", parent.trim_end_matches('/')));
        }
        spec
    }

    /// Returns whether the sink removes data files from its table.
    #[must_use]
    pub fn removes_files(&self) -> bool {
        self.compact || !self.mode.is_append()
    }

    /// Returns a setting that differs in `new` and cannot be changed in an existing sink.
    pub(crate) fn immutable_difference(&self, new: &Self) -> Option<&'static str> {
        let settings = [
            ("iceberg", self.iceberg != new.iceberg),
            ("delta", self.delta != new.delta),
            ("parquet", self.parquet != new.parquet),
            ("table", self.table != new.table),
            ("capture", self.capture != new.capture),
            ("namespace", self.namespace != new.namespace),
            ("warehouse", self.warehouse != new.warehouse),
            ("partition_by", self.partition_by != new.partition_by),
            ("decode_keys", self.decode_keys != new.decode_keys),
            ("mode", self.mode != new.mode),
        ];
        let (name, _) = settings.into_iter().find(|(_, differs)| *differs)?;
        Some(name)
    }
}

/// The way in which records change a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SinkMode {
    /// Each record adds a row.
    Append,
    /// Each record inserts, replaces or deletes the row with its key.
    Merge,
    /// The job's first commit removes all rows of the table, and each record adds a row.
    Overwrite,
}

impl SinkMode {
    fn is_append(&self) -> bool {
        *self == Self::Append
    }
}

/// The compression codec of Parquet files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SinkCompression {
    /// Zstandard.
    #[default]
    Zstd,
    /// Snappy.
    Snappy,
    /// Gzip.
    Gzip,
    /// LZ4, as Parquet's `LZ4_RAW`.
    Lz4,
    /// No compression.
    None,
}

impl fmt::Display for SinkCompression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The handling of a value that fits no column.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SchemaMode {
    /// The table gets a nullable column or a wider type, or else the value goes to the column
    /// `_overflow`.
    #[default]
    AddColumns,
    /// The record is rejected, and the job's error policy applies.
    Strict,
}

impl fmt::Display for SchemaMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
