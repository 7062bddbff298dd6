//! Tests of file and directory operations.

use std::future::Future;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use tailwater_shards::{self as shards, DmaBuf, File, IoClass, OpenOptions, dir};

use super::support::{filled, on_shards_with_files, scratch};

const CREATE: OpenOptions = OpenOptions {
    create_new: true,
    write: true,
};
const WRITE: OpenOptions = OpenOptions {
    create_new: false,
    write: true,
};
const READ: OpenOptions = OpenOptions {
    create_new: false,
    write: false,
};

/// Runs `main` on one shard, with a scratch directory.
fn with_dir<F, Fut>(main: F)
where
    F: Fn(std::path::PathBuf) -> Fut + Send + Sync + Clone + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let scratch = scratch();
    let path = scratch.path().to_owned();
    on_shards_with_files(1, scratch.path(), move |_| main(path.clone())).unwrap();
}

async fn create(dir: &Path, name: &str) -> File {
    File::open(&dir.join(name), CREATE).await.unwrap()
}

#[test]
fn dsync_handle_writes_and_keeps_the_lock() {
    with_dir(|path| async move {
        let file = create(&path, "log").await;
        assert!(file.try_lock().unwrap());
        let zeros = DmaBuf::zeroed(8192).freeze();
        file.write_durable(IoClass::Maintenance, 0, &zeros)
            .await
            .unwrap();

        let dsync = file.open_dsync().await.unwrap();
        let block = filled(4096, 1).freeze();
        dsync.overwrite(IoClass::Wal, 4096, &block).await.unwrap();
        let read = file.read(IoClass::TailRead, 4096, 4096).await.unwrap();
        assert_eq!(read, block.bytes());
        let stats = shards::io_stats().class(IoClass::Wal);
        assert_eq!((stats.writes, stats.syncs), (1, 1));

        // The DSYNC handle alone excludes another writer, as its writes in flight would.
        let other = File::open(&path.join("log"), WRITE).await.unwrap();
        assert!(!other.try_lock().unwrap());
        file.close().await;
        assert!(!other.try_lock().unwrap());
        dsync.close().await;
        assert!(other.try_lock().unwrap());
        other.close().await;
    });
}

#[test]
fn reads_back_writes_and_counts_by_class() {
    with_dir(|path| async move {
        let file = create(&path, "log").await;
        let first = filled(64 << 10, 1).freeze();
        let second = filled(4096, 2).freeze();
        file.write_durable(IoClass::Wal, 0, &first).await.unwrap();
        file.write(IoClass::SegmentFlush, 64 << 10, &second)
            .await
            .unwrap();
        file.sync(IoClass::SegmentFlush).await.unwrap();

        let read = file.read(IoClass::ColdRead, 0, 64 << 10).await.unwrap();
        assert_eq!(read, first.bytes());
        let read = file.read(IoClass::TailRead, 64 << 10, 4096).await.unwrap();
        assert_eq!(read, second.bytes());
        assert_eq!(file.size().await.unwrap(), (64 << 10) + 4096);

        let stats = shards::io_stats();
        let commit = stats.class(IoClass::Wal);
        assert_eq!(
            (commit.writes, commit.syncs, commit.bytes_written),
            (1, 1, 65536)
        );
        let flush_stats = stats.class(IoClass::SegmentFlush);
        assert_eq!(
            (
                flush_stats.writes,
                flush_stats.syncs,
                flush_stats.bytes_written
            ),
            (1, 1, 4096)
        );
        assert_eq!(stats.class(IoClass::ColdRead).bytes_read, 65536);
        assert_eq!(stats.total().reads, 2);
        file.close().await;
    });
}

#[test]
fn read_is_short_only_at_eof() {
    with_dir(|path| async move {
        let file = create(&path, "log").await;
        let buf = filled(12288, 3).freeze();
        file.write(IoClass::Wal, 0, &buf).await.unwrap();
        file.truncate(9000).await.unwrap();
        assert_eq!(file.size().await.unwrap(), 9000);
        let read = file.read(IoClass::ColdRead, 4096, 1 << 20).await.unwrap();
        assert_eq!(read[..], buf[4096..9000]);
        let beyond = file.read(IoClass::ColdRead, 12288, 4096).await.unwrap();
        assert!(beyond.is_empty());
        // A read past the end also returns just the file's bytes when the file ends on a block
        // boundary.
        file.truncate(8192).await.unwrap();
        let read = file.read(IoClass::ColdRead, 0, 1 << 20).await.unwrap();
        assert_eq!(read[..], buf[..8192]);
    });
}

#[test]
fn concurrent_writes_all_complete_within_class_limit() {
    with_dir(|path| async move {
        let file = create(&path, "log").await;
        let tasks: Vec<_> = (0..64u64)
            .map(|index| {
                let file = file.clone();
                shards::spawn("writer", async move {
                    let buf = filled(8192, index as u8).freeze();
                    file.write(IoClass::Maintenance, index * 8192, &buf).await
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap().unwrap();
        }
        let whole = file.read(IoClass::ColdRead, 0, 64 * 8192).await.unwrap();
        for (index, part) in whole.chunks(8192).enumerate() {
            assert_eq!(*part, filled(8192, index as u8)[..]);
        }
    });
}

#[test]
fn open_reports_missing_and_existing_files() {
    with_dir(|path| async move {
        let name = path.join("file");
        let missing = File::open(&name, WRITE).await.unwrap_err();
        assert_eq!(missing.kind(), ErrorKind::NotFound);
        drop(File::open(&name, CREATE).await.unwrap());
        let exists = File::open(&name, CREATE).await.unwrap_err();
        assert_eq!(exists.kind(), ErrorKind::AlreadyExists);
        let reader = File::open(&name, READ).await.unwrap();
        let buf = DmaBuf::zeroed(4096).freeze();
        assert!(reader.write(IoClass::Wal, 0, &buf).await.is_err());
        assert!(reader.read(IoClass::Wal, 0, 4096).await.unwrap().is_empty());
    });
}

#[test]
fn lock_is_held_until_descriptor_closes() {
    with_dir(|path| async move {
        let first = create(&path, "lock").await;
        assert!(first.try_lock().unwrap());
        let second = File::open(&path.join("lock"), WRITE).await.unwrap();
        assert!(!second.try_lock().unwrap());
        // Truncation goes through a copy of the descriptor, which must not keep the lock.
        first.truncate(4096).await.unwrap();
        let clone = first.clone();
        first.close().await;
        assert!(!second.try_lock().unwrap());
        clone.close().await;
        assert!(second.try_lock().unwrap());
    });
}

#[test]
fn preallocate_keeps_file_size() {
    with_dir(|path| async move {
        let file = create(&path, "segment").await;
        file.preallocate(1 << 20).await.unwrap();
        assert_eq!(file.size().await.unwrap(), 0);
        let meta = std::fs::metadata(path.join("segment")).unwrap();
        assert!(std::os::unix::fs::MetadataExt::blocks(&meta) * 512 >= 1 << 20);
    });
}

#[test]
fn size_follows_open_file_across_rename() {
    with_dir(|path| async move {
        let file = create(&path, "old").await;
        let buf = filled(4096, 1).freeze();
        file.write(IoClass::Maintenance, 0, &buf).await.unwrap();
        dir::rename(&path.join("old"), &path.join("new"))
            .await
            .unwrap();
        dir::sync(&path).await.unwrap();
        drop(create(&path, "old").await);
        assert_eq!(file.size().await.unwrap(), 4096);
    });
}

#[test]
fn creates_lists_and_removes_directories() {
    with_dir(|path| async move {
        let deep = path.join("a/b");
        dir::create_all(&deep).await.unwrap();
        dir::create_all(&deep).await.unwrap();
        drop(create(&path.join("a"), "z").await);
        drop(create(&path.join("a"), "c").await);
        let names: Vec<_> = dir::list(&path.join("a"))
            .await
            .unwrap()
            .into_iter()
            .map(|entry| (entry.name, entry.is_dir))
            .collect();
        let expected = [("b", true), ("c", false), ("z", false)];
        assert_eq!(
            names,
            expected.map(|(name, is_dir)| (name.to_owned(), is_dir))
        );
        dir::remove_file(&path.join("a/c")).await.unwrap();
        assert!(!dir::exists(&path.join("a/c")).await.unwrap());
        let full = dir::remove_dir(&path.join("a")).await.unwrap_err();
        assert_eq!(full.kind(), ErrorKind::DirectoryNotEmpty);
        dir::create_all(&path.join("a/e")).await.unwrap();
        dir::remove_dir(&path.join("a/e")).await.unwrap();
        assert!(!dir::exists(&path.join("a/e")).await.unwrap());
        dir::remove_dir_all(&path.join("a")).await.unwrap();
        assert!(!dir::exists(&path.join("a")).await.unwrap());
        let missing = dir::list(&path.join("a")).await.unwrap_err();
        assert_eq!(missing.kind(), ErrorKind::NotFound);
        let space = dir::free_bytes(&path).await.unwrap();
        assert!(space.free_bytes > 0 && space.free_bytes <= space.total_bytes);
    });
}

#[test]
fn abandoned_directory_call_finishes_before_shard_exits() {
    let scratch = scratch();
    let to_remove = scratch.path().join("doomed");
    std::fs::create_dir(&to_remove).unwrap();
    for number in 0..400 {
        std::fs::write(to_remove.join(number.to_string()), b"").unwrap();
    }
    let path = to_remove.clone();
    on_shards_with_files(1, scratch.path(), move |_| {
        let path = path.clone();
        async move {
            let removed = shards::timeout(std::time::Duration::ZERO, dir::remove_dir_all(&path));
            assert!(
                removed.await.is_err(),
                "the removal outlasts a zero timeout"
            );
        }
    })
    .unwrap();
    // Shard shutdown must wait for the abandoned blocking call.
    assert!(!to_remove.exists());
}

/// Whether the sync is used depends on the machine, but it is counted exactly if it is.
#[test]
fn file_system_sync_is_counted_and_rejects_other_file_systems() {
    with_dir(|path| async move {
        let file = create(&path, "log").await;
        let block = filled(4096, 1).freeze();
        file.write(IoClass::SegmentFlush, 0, &block).await.unwrap();
        let files = [path.join("log"), "/proc/version".into()];
        let sync = |files| dir::try_sync_file_system(IoClass::SegmentFlush, files);
        assert!(!sync(&files).await.unwrap());
        assert!(!sync(&files[1..]).await.unwrap());
        let is_synced = sync(&files[..1]).await.unwrap();
        let syncs = shards::io_stats().class(IoClass::SegmentFlush).syncs;
        assert_eq!(syncs, u64::from(is_synced));
    });
}

#[test]
fn file_that_is_deleted_while_it_is_opened_is_opened_or_missing() {
    let scratch = scratch();
    let path = scratch.path().join("segment");
    let is_done = AtomicBool::new(false);

    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                std::fs::write(&path, b"").unwrap();
                thread::yield_now();
                std::fs::remove_file(&path).unwrap();
            }
        });

        let path = path.clone();
        let opened = on_shards_with_files(1, scratch.path(), move |_| {
            let path = path.clone();
            async move {
                for _ in 0..2_000 {
                    match File::open(&path, READ).await {
                        Ok(file) => file.close().await,
                        Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound),
                    }
                }
            }
        });
        is_done.store(true, Ordering::Relaxed);
        opened.unwrap();
    });
}

/// Storage tells a lack of descriptors from a damaged disk by the error number.
#[test]
fn errors_keep_their_number() {
    with_dir(|path| async move {
        let missing = File::open(&path.join("missing"), READ).await.unwrap_err();
        assert_eq!(missing.raw_os_error(), Some(libc::ENOENT));

        create(&path, "log").await.close().await;
        let read_only = File::open(&path.join("log"), READ).await.unwrap();
        let block = filled(4096, 1).freeze();
        let rejected = read_only.write(IoClass::Wal, 0, &block).await.unwrap_err();
        assert_eq!(rejected.raw_os_error(), Some(libc::EBADF));
    });
}
