//! Finds the file and the position of the row with a given key, without reading the table.
//!
//! The index is a cache of what the table's data files contain, and those never change. So it
//! takes no part in a commit, and nothing in it is ever updated. An entry counts as long as its
//! file is in the table and its row is not deleted there:
//!
//! ```text
//! entries               the table
//! a -> file 1, row 0    file 1: row 0 is deleted
//! b -> file 1, row 1    file 2                      a is in file 2, and b in file 1
//! a -> file 2, row 0
//! ```
//!
//! Whoever has written a file, and however much of the index was lost, the remedy is the same:
//! [`KeyIndex::add`] reads the keys of the files that the index lacks.
//!
//! The entries are on the local disk in a few sorted [`Run`]s. A new run absorbs the smaller ones
//! (see [`crate::tiers`]), and leaves out the entries that no longer count.
//!
//! A B-tree database would write a page for each random key, whereas runs need only sequential
//! writes. Their files have no names, so nothing must be recovered, locked or cleaned up.

mod run;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use arrow::array::{Array as _, AsArray as _, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Int32Type, Int64Type, Schema, SchemaRef};
use futures_util::TryStreamExt as _;
use tailwater_jobs::JobError;
use tailwater_table::{KEY, PARTITION, TIMESTAMP};

use self::run::{Entry, Run};
use crate::committer::StoredFile;
use crate::error::{OrFatal, Result, blocking};
use crate::location::Location;
use crate::merge::Origin;
use crate::scan::FileReader;
use crate::tiers;

/// The number of entries that are sorted in memory at a time, which take 16 MiB.
const SORTED_ENTRIES_MAX: usize = 1 << 18;
/// The least ratio between the sizes of two runs. A lookup reads from each run, so a higher ratio
/// makes lookups cheaper and additions more expensive.
const RUN_RATIO: u64 = 3;
const INDEXING: &str = "read the table's keys";

/// A hash that stands for a key. It has 128 bits and a secret seed, so that two keys have the same
/// hash neither by chance nor by design.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct KeyHash(u128);

impl KeyHash {
    fn of(key: &str) -> Self {
        static SEED: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let high = SEED.hash_one((0_u8, key));
        let low = SEED.hash_one((1_u8, key));
        Self(u128::from(high) << 64 | u128::from(low))
    }
}

/// The number of one reading of a file. It is unique in the process, so indexes can be combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FileId(u64);

impl FileId {
    fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// A file whose entries count.
#[derive(Clone)]
struct IndexedFile {
    stored: Arc<StoredFile>,
    /// Whether all of the file's entries are in runs.
    is_complete: bool,
}

type IndexedFiles = BTreeMap<FileId, IndexedFile>;

/// A row of the table that has one of the requested keys.
#[derive(Debug, Clone)]
pub(crate) struct StoredRow {
    pub key: Arc<str>,
    pub file: Arc<StoredFile>,
    pub position: u32,
    pub origin: Option<Origin>,
}

/// The index of one table. It remains usable after an error or a cancelled call.
pub(crate) struct KeyIndex {
    directory: Arc<Path>,
    runs: Vec<Arc<Run>>,
    files: Arc<IndexedFiles>,
}

impl KeyIndex {
    /// Creates an empty index, which will have its files in `directory`.
    pub(crate) fn new(directory: Arc<Path>) -> Self {
        Self {
            directory,
            runs: Vec::new(),
            files: Arc::default(),
        }
    }

    /// Creates an empty index in the same directory.
    pub(crate) fn new_beside(&self) -> Self {
        Self::new(Arc::clone(&self.directory))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Adopts the table's current files and their deleted rows, and forgets all other files.
    pub(crate) fn follow(&mut self, table: &[Arc<StoredFile>]) {
        let by_name: HashMap<&str, &Arc<StoredFile>> = table
            .iter()
            .map(|file| (file.name.as_str(), file))
            .collect();

        Arc::make_mut(&mut self.files).retain(|_, indexed| {
            let old = &indexed.stored;
            let Some(&current) = by_name.get(old.name.as_str()) else {
                return false;
            };

            // A rollback can restore deleted rows, whose entries may be gone.
            let has_all_entries = Arc::ptr_eq(old, current)
                || (old.size_bytes == current.size_bytes
                    && old.deleted.is_subset(&current.deleted));
            indexed.stored = Arc::clone(current);
            indexed.is_complete && has_all_entries
        });
        if self.files.is_empty() {
            self.runs.clear();
        }
    }

    /// Takes over the entries of an index of other files.
    pub(crate) fn absorb(&mut self, other: Self) {
        self.runs.extend(other.runs);
        Arc::make_mut(&mut self.files).extend(Arc::unwrap_or_clone(other.files));
    }

    /// Reads the keys of those `files` that the index lacks. `schema` is the table's.
    pub(crate) async fn add(
        &mut self,
        location: &Location,
        schema: &Schema,
        files: Vec<Arc<StoredFile>>,
    ) -> Result<()> {
        let columns = indexed_columns(schema)?;
        let mut readers = FileReader::open_all(location, self.missing(files));
        let mut entries = Vec::new();
        let mut finished = Vec::new();
        while let Some(reader) = readers.try_next().await? {
            let id = FileId::next();
            let file = IndexedFile {
                stored: Arc::clone(reader.file()),
                is_complete: false,
            };
            Arc::make_mut(&mut self.files).insert(id, file);

            let mut positions = reader.live_rows().into_iter();
            let mut scan = reader.scan(Arc::clone(&columns))?;
            while let Some(batch) = scan.next().await? {
                let positions = Vec::from_iter(positions.by_ref().take(batch.num_rows()));
                entries.extend(blocking(move || to_entries(&batch, id, &positions)).await?);
                if entries.len() >= SORTED_ENTRIES_MAX {
                    self.write_run(std::mem::take(&mut entries)).await?;
                    self.complete(&mut finished);
                }
            }
            finished.push(id);
        }

        if !entries.is_empty() {
            self.write_run(entries).await?;
        }
        self.complete(&mut finished);
        Ok(())
    }

    /// Returns the rows that have one of the `keys`, in the files that have been added and as of the
    /// last [`Self::follow`]. A key has several rows only if another engine has repeated it.
    pub(crate) async fn find(&self, keys: Vec<Arc<str>>) -> Result<Vec<StoredRow>> {
        if self.runs.is_empty() {
            return Ok(Vec::new());
        }
        let runs = self.runs.clone();
        let files = Arc::clone(&self.files);
        let search = blocking(move || Ok(find_rows(&runs, &files, keys)));
        search.await?.map_err(|error| self.disk_error(&error))
    }

    fn missing(&self, mut files: Vec<Arc<StoredFile>>) -> Vec<Arc<StoredFile>> {
        let complete = self.files.values().filter(|file| file.is_complete);
        let known: HashSet<&str> = complete.map(|file| file.stored.name.as_str()).collect();
        files.retain(|file| !known.contains(file.name.as_str()));
        files
    }

    /// Marks the `finished` files as complete, and empties that list.
    fn complete(&mut self, finished: &mut Vec<FileId>) {
        for id in finished.drain(..) {
            if let Some(file) = Arc::make_mut(&mut self.files).get_mut(&id) {
                file.is_complete = true;
            }
        }
    }

    /// Writes `entries` to a new run, which replaces the runs that are not much larger.
    async fn write_run(&mut self, entries: Vec<Entry>) -> Result<()> {
        self.runs.sort_by_key(|run| run.entry_count);
        let sizes = Vec::from_iter(self.runs.iter().map(|run| run.entry_count));
        let count = tiers::absorbed_count(entries.len() as u64, &sizes, RUN_RATIO);

        let absorbed = self.runs[..count].to_vec();
        let files = Arc::clone(&self.files);
        let directory = Arc::clone(&self.directory);
        let writing = blocking(move || {
            let absorbed = Vec::from_iter(absorbed.iter().map(Arc::as_ref));
            let is_live = |entry: &Entry| live_file(&files, entry).is_some();
            Ok(Run::write(&directory, entries, &absorbed, is_live))
        });
        let run = writing.await?.map_err(|error| self.disk_error(&error))?;

        self.runs.drain(..count);
        self.runs.push(Arc::new(run));
        Ok(())
    }

    fn disk_error(&self, error: &io::Error) -> JobError {
        let directory = self.directory.display();
        JobError::Unavailable(format!("cannot use the key index in {directory}: {error}"))
    }
}

/// Returns the file of an entry, if the entry still counts.
fn live_file<'a>(files: &'a IndexedFiles, entry: &Entry) -> Option<&'a Arc<StoredFile>> {
    let file = &files.get(&entry.file)?.stored;
    (!file.deleted.contains(entry.position)).then_some(file)
}

fn find_rows(
    runs: &[Arc<Run>],
    files: &IndexedFiles,
    keys: Vec<Arc<str>>,
) -> io::Result<Vec<StoredRow>> {
    let mut keys = Vec::from_iter(keys.into_iter().map(|key| (KeyHash::of(&key), key)));
    keys.sort_unstable_by_key(|(hash, _)| *hash);
    let hashes = Vec::from_iter(keys.iter().map(|(hash, _)| *hash));

    let mut rows = Vec::new();
    for run in runs {
        run.find(&hashes, |index, entry| {
            if let Some(file) = live_file(files, &entry) {
                rows.push(StoredRow {
                    key: Arc::clone(&keys[index].1),
                    file: Arc::clone(file),
                    position: entry.position,
                    origin: entry.origin,
                });
            }
        })?;
    }
    Ok(rows)
}

/// Returns the columns of a table from which entries are made.
fn indexed_columns(table: &Schema) -> Result<SchemaRef> {
    let mut fields = Vec::new();
    for name in [KEY, PARTITION, TIMESTAMP] {
        fields.push(table.field_with_name(name).or_fatal(INDEXING)?.clone());
    }
    Ok(Arc::new(Schema::new(fields)))
}

/// Converts rows with the [`indexed_columns`] to entries. `positions` has each row's place in
/// `file`.
fn to_entries(rows: &RecordBatch, file: FileId, positions: &[u32]) -> Result<Vec<Entry>> {
    let keys = rows[KEY].as_string_opt::<i32>();
    let Some(keys) = keys.filter(|keys| keys.null_count() == 0) else {
        return Err(JobError::Fatal(format!(
            "cannot merge: the table has rows without a {KEY}; delete them or use a new table"
        )));
    };
    if positions.len() != rows.num_rows() {
        return Err("a file has more rows than its footer says").or_fatal(INDEXING);
    }
    let partitions = cast(&rows[PARTITION], &DataType::Int32).or_fatal(INDEXING)?;
    let partitions = partitions.as_primitive::<Int32Type>();
    let timestamps_us = cast(&rows[TIMESTAMP], &DataType::Int64).or_fatal(INDEXING)?;
    let timestamps_us = timestamps_us.as_primitive::<Int64Type>();

    let mut entries = Vec::with_capacity(positions.len());
    for (row, &position) in positions.iter().enumerate() {
        let has_origin = partitions.is_valid(row) && timestamps_us.is_valid(row);
        let origin = has_origin.then(|| Origin {
            partition: partitions.value(row),
            timestamp_ms: timestamps_us.value(row) / 1000,
        });
        entries.push(Entry {
            hash: KeyHash::of(keys.value(row)),
            file,
            position,
            origin,
        });
    }
    Ok(entries)
}
