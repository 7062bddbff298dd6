//! The background part of a compaction, which writes files that nothing refers to yet, and the
//! reconciliation of its result with the commits that were made in the meantime.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use futures_util::TryStreamExt as _;
use parquet::basic::Compression;
use roaring::RoaringBitmap;

use super::plan::FileGroup;
use crate::committer::{FileChanges, FileStore, StoredFile};
use crate::error::{OrFatal, Result, blocking};
use crate::files::{DataFile, FileSet};
use crate::key_index::KeyIndex;
use crate::output::COMMIT_BYTES;
use crate::rows::RowOptions;
use crate::scan::FileReader;

/// Everything that is needed to rewrite files apart from the writer.
pub(super) struct Rewriter {
    pub store: FileStore,
    pub schema: SchemaRef,
    pub options: Arc<RowOptions>,
    pub compression: Compression,
    /// An index for the keys of the new files, if the sink merges.
    pub index: Option<KeyIndex>,
}

/// The result of a [`Rewriter`].
pub(super) struct Rewritten {
    pub store: FileStore,
    pub groups: Vec<RewrittenGroup>,
    pub index: Option<KeyIndex>,
}

/// Files, and the files that can replace them.
pub(super) struct RewrittenGroup {
    inputs: Vec<CopiedFile>,
    /// If they are all in one partition, they have the copied rows in their original order.
    outputs: Vec<DataFile>,
}

/// A file as it was when its rows were copied.
struct CopiedFile {
    file: Arc<StoredFile>,
    /// The positions of the copied rows.
    rows: RoaringBitmap,
}

impl Rewriter {
    pub(super) async fn run(mut self, plan: Vec<FileGroup>) -> Result<Rewritten> {
        let mut groups = Vec::new();
        let mut written = Vec::new();
        for files in plan {
            let constants = files[0].constants.clone();
            let group = Box::pin(self.copy(files)).await?;
            written.extend(group.outputs.iter().map(|file| {
                Arc::new(StoredFile {
                    name: self.store.name_of(file),
                    size_bytes: file.size_bytes,
                    constants: constants.clone(),
                    ..StoredFile::default()
                })
            }));
            groups.push(group);
        }

        // Index the new files here, so that the next merge need not wait for that.
        if let Some(index) = &mut self.index {
            Box::pin(index.add(&self.store.location, &self.schema, written)).await?;
        }
        Ok(Rewritten {
            store: self.store,
            groups,
            index: self.index,
        })
    }

    async fn copy(&self, files: FileGroup) -> Result<RewrittenGroup> {
        let mut inputs = Vec::new();
        let mut outputs = Vec::new();
        let mut unfinished = FileSet::new(self.compression);

        let mut readers = FileReader::open_all(&self.store.location, files);
        while let Some(reader) = readers.try_next().await? {
            let mut scan = reader.scan(Arc::clone(&self.schema))?;
            while let Some(batch) = scan.next().await? {
                let options = Arc::clone(&self.options);
                let encoding = blocking(move || {
                    let mut rows = options.partition_all(batch)?;
                    options.omit_partition_columns(&mut rows.batch);
                    unfinished.push(rows).or_fatal("encode Parquet")?;
                    Ok(unfinished)
                });
                unfinished = encoding.await?;

                if unfinished.size_bytes() >= COMMIT_BYTES {
                    outputs.extend(self.upload(unfinished).await?);
                    unfinished = FileSet::new(self.compression);
                }
            }
            inputs.push(CopiedFile {
                file: Arc::clone(reader.file()),
                rows: reader.live_rows(),
            });
        }

        outputs.extend(self.upload(unfinished).await?);
        Ok(RewrittenGroup { inputs, outputs })
    }

    async fn upload(&self, mut files: FileSet) -> Result<Vec<DataFile>> {
        let mut uploaded = Vec::new();
        loop {
            let finished;
            (finished, files) = blocking(move || Ok((files.pop(), files))).await?;
            let Some((file, bytes)) = finished.or_fatal("encode Parquet")? else {
                return Ok(uploaded);
            };
            let name = self.store.name_of(&file);
            self.store.location.put(&name, bytes).await?;
            uploaded.push(file);
        }
    }
}

impl RewrittenGroup {
    /// Adds the replacement to `changes`, given the `table`'s current files by name. Rows that have
    /// been deleted since they were copied are deleted in the new files too.
    ///
    /// If the replacement is no longer possible, this returns the new files, which are useless.
    pub(super) fn replace_in(
        mut self,
        changes: &mut FileChanges,
        table: &HashMap<&str, &Arc<StoredFile>>,
        can_delete_rows: bool,
    ) -> Vec<DataFile> {
        // Find the deleted rows, by their numbers among all copied rows.
        let mut current_files = Vec::new();
        let mut deleted = Vec::new();
        let mut copied_count = 0;
        for CopiedFile { file, rows } in &self.inputs {
            let Some(&current) = table.get(file.name.as_str()) else {
                return self.outputs;
            };
            if !file.deleted.is_subset(&current.deleted) {
                // A rollback has restored rows that were not copied.
                return self.outputs;
            }
            for position in &current.deleted & rows {
                deleted.push(copied_count + rows.rank(position) - 1);
            }
            copied_count += rows.len();
            current_files.push(Arc::clone(current));
        }

        // Rows change their partition only if the table was once partitioned in another way.
        let keeps_order = self
            .outputs
            .windows(2)
            .all(|pair| pair[0].partition == pair[1].partition);
        let can_repeat_deletes = can_delete_rows && keeps_order;
        if !deleted.is_empty() && !can_repeat_deletes {
            return self.outputs;
        }

        let mut deleted = deleted.into_iter().peekable();
        let mut first_number = 0;
        for output in &mut self.outputs {
            while let Some(number) = deleted.next_if(|number| *number < first_number + output.rows)
            {
                output.deleted.insert((number - first_number) as u32);
            }
            first_number += output.rows;
        }

        changes.removed.extend(current_files);
        changes.added.extend(self.outputs);
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::committer::Operation;

    fn stored(name: &str, deleted: &[u32]) -> Arc<StoredFile> {
        Arc::new(StoredFile {
            name: name.to_owned(),
            deleted: deleted.iter().collect(),
            ..StoredFile::default()
        })
    }

    /// Replaces two files of four rows by files of five and two. Row 1 of `a` was not copied.
    /// Returns the deleted rows of the new files.
    fn replace(table: &[Arc<StoredFile>], can_delete_rows: bool) -> Vec<Vec<u32>> {
        let input = |file: Arc<StoredFile>| CopiedFile {
            rows: (0..4).collect::<RoaringBitmap>() - &file.deleted,
            file,
        };
        let output = |rows| DataFile {
            id: Uuid::nil(),
            partition: Vec::new(),
            rows,
            size_bytes: 0,
            columns: Vec::new(),
            deleted: RoaringBitmap::new(),
        };
        let group = RewrittenGroup {
            inputs: vec![input(stored("a", &[1])), input(stored("b", &[]))],
            outputs: vec![output(5), output(2)],
        };

        let table = table.iter().map(|file| (&*file.name, file)).collect();
        let mut changes = FileChanges::new(Operation::Compact);
        let useless = group.replace_in(&mut changes, &table, can_delete_rows);
        assert_eq!(useless.len() + changes.removed.len(), 2);
        let added = changes.added.iter();
        added.map(|file| file.deleted.iter().collect()).collect()
    }

    #[test]
    fn concurrent_deletes_move_to_the_new_files() {
        let table = [stored("a", &[1, 2]), stored("b", &[1, 2])];
        assert_eq!(replace(&table, true), [vec![1, 4], vec![0]]);
        assert!(replace(&table, false).is_empty());
    }

    #[test]
    fn removed_file_or_restored_row_cancels_the_replacement() {
        assert!(replace(&[stored("a", &[1])], true).is_empty());
        assert!(replace(&[stored("a", &[]), stored("b", &[])], true).is_empty());
    }
}
