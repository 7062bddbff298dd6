//! Creates, opens, commits and verifies the on-disk search index of one topic. The index is one of
//! the search library Tantivy, which keeps documents in immutable *segment* files.
//!
//! Each commit of a [`TopicIndex`] stores a [`CommitPayload`] with the offsets that it covers, so
//! indexing resumes exactly there after a crash. Searches see a segment file only after
//! [`TopicIndex::verify`] has checked its checksum.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::IndexSpec;
use tailwater_client::stored_format::{StoredFormat, json_version};
use tailwater_jobs::JobError;
use tailwater_service::lock;
use tailwater_source::{Fingerprints, Offsets};
use tantivy::directory::{META_LOCK, MmapDirectory};
use tantivy::index::SegmentComponent::{
    Delete, FastFields, FieldNorms, Positions, Postings, Store, Terms,
};
use tantivy::indexer::{IndexWriterOptions, LogMergePolicy};
use tantivy::store::Compressor;
use tantivy::{
    Directory as _, Index, IndexReader, IndexSettings, IndexWriter, ReloadPolicy, Searcher,
    TantivyError,
};
use tokio::sync::OnceCell;
use uuid::Uuid;

use crate::embedder::Embedder;
use crate::error::{Result, SearchError};
use crate::schema::{FIELDS, FORMAT_VERSION, STEM_TOKENIZER, TOKENIZER};
use crate::tokenizer::{PathTokenizer, stem_analyzer};

const FORMAT: StoredFormat = StoredFormat::new("the search index", FORMAT_VERSION);
const WRITER_MEMORY_BYTES: usize = 48 << 20;
/// The share of deleted documents at which a segment is rewritten.
const DELETED_RATIO_MAX: f32 = 0.25;
/// Larger segments are not merged further, which limits a merge's memory and the time between
/// deadline checks.
const MERGED_DOCS_MAX: usize = 1_000_000;

/// Everything besides the records that determines an index's content. If any of it changes, the
/// index is rebuilt.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct IndexIdentity {
    pub(crate) topic_id: Uuid,
    pub(crate) spec: IndexSpec,
    pub(crate) is_compacted: bool,
    pub(crate) model_digest: Option<String>,
}

/// The state that is committed atomically with the documents.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct CommitPayload {
    format_version: u32,
    pub(crate) identity: IndexIdentity,
    /// The first offsets that are not indexed.
    pub(crate) offsets: Offsets,
    /// Checksums of the records just before `offsets`, or of earlier records. They reveal a log
    /// that was truncated and has grown again.
    #[serde(default, rename = "read")]
    pub(crate) fingerprints: Fingerprints,
    /// The offsets below which all documents are deleted.
    pub(crate) log_start: Offsets,
    /// The length of all vectors, which the first vector sets.
    pub(crate) dimensions: Option<usize>,
}

/// The size and modification time of each segment file whose checksum was correct.
type VerifiedFiles = BTreeMap<PathBuf, FileVersion>;

/// The metadata that shows whether a file has changed.
#[derive(PartialEq, Eq)]
struct FileVersion {
    size_bytes: u64,
    modified: SystemTime,
}

/// An open index, which its writer shares with searches. Its methods block.
pub(crate) struct TopicIndex {
    path: PathBuf,
    /// The directory that `index` uses.
    directory: MmapDirectory,
    index: Index,
    reader: IndexReader,
    commit: Mutex<Arc<CommitPayload>>,
    verified: Mutex<VerifiedFiles>,
    /// Whether an error suggests corruption, so that the next verification reads all files.
    is_suspect: AtomicBool,
    /// Held for the life of a writer, which can outlast its cancelled job.
    pub(crate) writer_lock: Arc<tokio::sync::Mutex<()>>,
    pub(crate) embedder: OnceCell<Option<Arc<Embedder>>>,
}

impl TopicIndex {
    pub(crate) fn create(path: PathBuf, identity: IndexIdentity) -> Result<Self> {
        fs::create_dir_all(&path)?;

        // The document store has only vectors, which do not compress.
        let settings = IndexSettings {
            docstore_compression: Compressor::None,
            docstore_compress_dedicated_thread: false,
            ..IndexSettings::default()
        };
        let directory = MmapDirectory::open(&path).map_err(TantivyError::from)?;
        let index = Index::create(directory.clone(), FIELDS.schema.clone(), settings)?;

        let commit = CommitPayload {
            format_version: FORMAT_VERSION,
            identity,
            ..CommitPayload::default()
        };
        let created = Self::new(path, directory, index, commit.clone(), VerifiedFiles::new())?;
        created.commit(&mut created.writer()?, &commit)?;
        Ok(created)
    }

    /// Opens an index after verifying all its checksums.
    pub(crate) fn open(path: PathBuf) -> Result<Self> {
        let directory = MmapDirectory::open(&path).map_err(TantivyError::from)?;
        let index = Index::open(directory.clone())?;

        let payload = index.load_metas()?.payload.unwrap_or_default();
        let version = json_version(payload.as_bytes());
        FORMAT.check(version).map_err(JobError::from)?;

        // Accept only an index whose payload and fields have the current format.
        let commit = serde_json::from_str::<CommitPayload>(&payload);
        let commit = commit.ok().filter(|commit| {
            commit.format_version == FORMAT_VERSION && index.schema() == FIELDS.schema
        });
        let commit = commit.ok_or_else(|| SearchError::Corrupt("unknown format".to_owned()))?;

        // `true` reads every file.
        let verified = verify_files(&path, &index, &VerifiedFiles::new(), true)?;
        Self::new(path, directory, index, commit, verified)
    }

    fn new(
        path: PathBuf,
        directory: MmapDirectory,
        index: Index,
        commit: CommitPayload,
        verified: VerifiedFiles,
    ) -> Result<Self> {
        index
            .tokenizers()
            .register(TOKENIZER, PathTokenizer::default());
        index.tokenizers().register(STEM_TOKENIZER, stem_analyzer());
        Ok(Self {
            path,
            directory,
            reader: index
                .reader_builder()
                .reload_policy(ReloadPolicy::Manual)
                .try_into()?,
            index,
            commit: Mutex::new(Arc::new(commit)),
            verified: Mutex::new(verified),
            is_suspect: AtomicBool::new(false),
            writer_lock: Arc::default(),
            embedder: OnceCell::new(),
        })
    }

    pub(crate) fn writer(&self) -> Result<IndexWriter> {
        let options = IndexWriterOptions::builder()
            .memory_budget_per_thread(WRITER_MEMORY_BYTES)
            .num_worker_threads(1)
            .num_merge_threads(1);
        let writer = self.index.writer_with_options(options.build())?;

        let mut policy = LogMergePolicy::default();
        policy.set_del_docs_ratio_before_merge(DELETED_RATIO_MAX);
        policy.set_max_docs_before_merge(MERGED_DOCS_MAX);
        writer.set_merge_policy(Box::new(policy));

        // An interrupted commit can leave files with the names that the next one needs.
        writer.garbage_collect_files().wait()?;
        Ok(writer)
    }

    /// Makes the writer's changes durable and searchable.
    pub(crate) fn commit(&self, writer: &mut IndexWriter, payload: &CommitPayload) -> Result<()> {
        let mut prepared = writer.prepare_commit()?;
        prepared.set_payload(&serde_json::to_string(payload).expect("the payload is plain data"));
        prepared.commit()?;
        self.reload()
    }

    /// Loads the last commit from disk. Even a commit that returned an error may be there.
    pub(crate) fn reload(&self) -> Result<()> {
        let payload = self.index.load_metas()?.payload.unwrap_or_default();
        let payload = serde_json::from_str(&payload)
            .map_err(|error| SearchError::Corrupt(error.to_string()))?;
        self.verify()?;
        *lock(&self.commit) = Arc::new(payload);
        Ok(())
    }

    pub(crate) fn last_commit(&self) -> Arc<CommitPayload> {
        Arc::clone(&lock(&self.commit))
    }

    /// Returns a snapshot that is at least as new as any earlier result of [`Self::last_commit`].
    pub(crate) fn searcher(&self) -> Searcher {
        self.reader.searcher()
    }

    /// Makes the next [`Self::verify`] read all files.
    pub(crate) fn mark_suspect(&self) {
        self.is_suspect.store(true, Ordering::Relaxed);
    }

    /// Verifies the checksums of new files, and checks that the other files are unchanged. Then
    /// makes searches use the new files.
    pub(crate) fn verify(&self) -> Result<()> {
        let mut verified = lock(&self.verified);
        let reads_all = self.is_suspect.swap(false, Ordering::Relaxed);
        let current = verify_files(&self.path, &self.index, &verified, reads_all)
            .inspect_err(|_| self.mark_suspect())?;
        if current != *verified {
            self.reader.reload()?;
            *verified = current;
            // Tantivy keeps a cache entry for every file that it has ever mapped. Only this call
            // removes the entries of closed files.
            self.directory.get_cache_info();
        }
        Ok(())
    }
}

/// Checks the files of the last commit, and returns their sizes and modification times. Files in
/// `known` are not read again unless `reads_all` is set.
fn verify_files(
    path: &Path,
    index: &Index,
    known: &VerifiedFiles,
    reads_all: bool,
) -> Result<VerifiedFiles> {
    // A missing directory would otherwise look like a failure to lock.
    fs::metadata(path)?;

    // Garbage collection keeps the files of segments that are loaded under this lock.
    let guard = index
        .directory()
        .acquire_lock(&META_LOCK)
        .map_err(TantivyError::from)?;
    let segments = index.searchable_segment_metas()?;
    drop(guard);

    let mut verified = VerifiedFiles::new();
    for segment in &segments {
        let mut components = vec![Terms, Postings, Positions, FastFields, FieldNorms, Store];
        if segment.has_deletes() {
            components.push(Delete);
        }
        for component in components {
            let file = segment.relative_path(component);
            let metadata = fs::metadata(path.join(&file))?;
            let version = FileVersion {
                size_bytes: metadata.len(),
                modified: metadata.modified()?,
            };
            let is_intact = match known.get(&file) {
                // Segment files are immutable, and reading the memory map of a truncated one would
                // raise SIGBUS.
                Some(known) if *known != version => false,
                Some(_) if !reads_all => true,
                _ => index
                    .directory()
                    .validate_checksum(&file)
                    .map_err(TantivyError::from)?,
            };
            if !is_intact {
                return Err(SearchError::Corrupt(format!(
                    "{} has changed",
                    file.display()
                )));
            }
            verified.insert(file, version);
        }
    }
    Ok(verified)
}
