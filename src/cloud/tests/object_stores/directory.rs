//! Crashes, races and limits of `DirectoryStore`.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tailwater_shards::object_store::ObjectErrorKind::Unavailable;
use tailwater_shards::object_store::{DirectoryStore, PutMode};

use crate::{create, kind, on_shard};

#[test]
fn leftovers_of_a_crash_are_hidden_and_unlocked_temporary_files_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let [dead, live] = [".upload-dead", ".upload-live"].map(|name| dir.path().join(name));
    fs::write(&dead, "partial").unwrap();
    let writer = File::create(&live).unwrap();
    writer.lock().unwrap();
    fs::create_dir_all(dir.path().join("empty/directory")).unwrap();
    on_shard(None, DirectoryStore::new(dir.path()), async |store| {
        assert!(store.list("", None).await.unwrap().objects.is_empty());
        assert!(store.list_directories("").await.unwrap().is_empty());
        create(store, "a", "x").await.unwrap();
    });
    assert!(!dead.exists() && live.exists());
}

#[test]
fn other_users_cannot_access_objects() {
    let dir = tempfile::tempdir().unwrap();
    on_shard(None, DirectoryStore::new(dir.path()), async |store| {
        create(store, "created", "x").await.unwrap();
        let put = store.put("overwritten", Vec::new(), PutMode::Overwrite);
        put.await.unwrap();
    });
    for name in ["created", "overwritten"] {
        let metadata = fs::metadata(dir.path().join(name)).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o007, 0, "{name}");
    }
}

#[test]
fn puts_succeed_while_deletes_remove_their_directory() {
    let dir = tempfile::tempdir().unwrap();
    on_shard(None, DirectoryStore::new(dir.path()), async |store| {
        let churn = async |name| {
            for _ in 0..30 {
                create(store, name, "x").await.unwrap();
                store.delete(name).await.unwrap();
            }
        };
        join_all(["a/b/1", "a/b/2", "a/c/3"].map(churn)).await;
    });
}

#[test]
fn file_in_place_of_the_root_is_neither_a_conflict_nor_an_empty_store() {
    let file = tempfile::NamedTempFile::new().unwrap();
    on_shard(None, DirectoryStore::new(file.path()), async |store| {
        assert_eq!(kind(create(store, "a", "x").await), Unavailable);
        assert_eq!(kind(store.get("a", 0..1).await), Unavailable);
        assert_eq!(kind(store.list("", None).await), Unavailable);
    });
}

#[test]
fn queue_is_bounded_while_the_file_system_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    on_shard(None, DirectoryStore::new(dir.path()), async move |store| {
        // Opening a named pipe blocks until it has a writer.
        let mut hung: Vec<_> = (0..4096).map(|_| store.get("pipe", 0..1)).collect();
        assert!(
            hung.iter_mut()
                .all(|request| request.now_or_never().is_none())
        );
        assert_eq!(kind(create(store, "a", "x").await), Unavailable);
        let _writer = File::create(&pipe).unwrap();
        join_all(hung).await;
        create(store, "a", "x").await.unwrap();
    });
}
