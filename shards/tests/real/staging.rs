//! Tests of staging memory on a real kernel.

use std::io::ErrorKind;
use std::os::unix::fs::symlink;

use tailwater_shards::{StagingMemory, staging};
use tempfile::tempdir_in;

use super::support::on_shards;

const BYTES_MAX: u64 = 1 << 20;

#[test]
fn staging_data_survives_unmapping() {
    let dir = tempdir_in("/dev/shm").unwrap();
    let path = dir.path().join("ring");
    on_shards(1, move |_| {
        let path = path.clone();
        async move {
            let memory = StagingMemory::create(&path, 8192).await.unwrap();
            memory.write(0, b"first");
            memory.write(8189, b"end");
            drop(memory);
            let taken = StagingMemory::create(&path, 8192).await.err().unwrap();
            assert_eq!(taken.kind(), ErrorKind::AlreadyExists);
            let left = staging::read(&path, BYTES_MAX).await.unwrap();
            assert_eq!((&left[..5], &left[8189..]), (&b"first"[..], &b"end"[..]));
            staging::remove(&path).await.unwrap();
            let missing = staging::read(&path, BYTES_MAX).await.unwrap_err();
            assert_eq!(missing.kind(), ErrorKind::NotFound);
        }
    })
    .unwrap();
}

#[test]
fn rejects_foreign_files_and_cleans_up_failed_create() {
    let dir = tempdir_in("/dev/shm").unwrap();
    let link = dir.path().join("link");
    let large = dir.path().join("large");
    symlink("/etc/hostname", &link).unwrap();
    std::fs::write(&large, vec![0; 2 << 20]).unwrap();
    let path = dir.path().join("ring");
    let made = path.clone();
    on_shards(1, move |_| {
        let link = link.clone();
        let large = large.clone();
        let path = path.clone();
        async move {
            assert!(staging::read(&link, BYTES_MAX).await.is_err());
            let rejected = staging::read(&large, BYTES_MAX).await.unwrap_err();
            assert_eq!(rejected.kind(), ErrorKind::NotFound);
            assert!(StagingMemory::create(&path, 1 << 50).await.is_err());
        }
    })
    .unwrap();
    assert!(!made.exists(), "the partial file was removed");
}
