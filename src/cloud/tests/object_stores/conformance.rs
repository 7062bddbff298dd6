//! The contract of `ObjectStore`.

use futures_util::future::{join_all, try_join_all};
use tailwater_cloud::CloudStore;
use tailwater_shards::Engine;
use tailwater_shards::object_store::ObjectErrorKind::{AlreadyExists, Denied, NotFound};
use tailwater_shards::object_store::{DirectoryStore, ObjectStore, PAGE_OBJECTS_MAX, PutMode};
use tailwater_shards::sim::{SimObjectStore, Simulation};

use crate::fake_s3::FakeS3;
use crate::{create, kind, on_shard};

async fn names(store: &dyn ObjectStore, directory: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut after = None::<String>;
    loop {
        let page = store.list(directory, after.as_deref()).await.unwrap();
        assert!(page.objects.len() <= PAGE_OBJECTS_MAX);
        names.extend(page.objects.into_iter().map(|object| object.name));
        after = page.next;
        if after.is_none() {
            names.sort();
            return names;
        }
    }
}

/// Checks an empty store, and leaves it empty.
async fn check_operations(store: &dyn ObjectStore) {
    assert!(names(store, "").await.is_empty());
    assert_eq!(kind(store.get("a/b/c", 0..1).await), NotFound);
    assert_eq!(kind(store.get("a/b/c", 0..0).await), NotFound);
    store.delete("a/b/c").await.unwrap();

    let parts = vec!["012".into(), "".into(), "345".into()];
    store.put("a/b/c", parts, PutMode::Create).await.unwrap();
    assert_eq!(kind(create(store, "a/b/c", "other").await), AlreadyExists);
    for (range, expected) in [
        (0..u64::MAX, "012345"),
        (2..4, "23"),
        (4..9, "45"),
        (6..9, ""),
        (8..9, ""),
        (3..3, ""),
    ] {
        assert_eq!(store.get("a/b/c", range).await.unwrap(), expected);
    }
    store
        .put("a/b/c", vec!["new".into()], PutMode::Overwrite)
        .await
        .unwrap();
    assert_eq!(store.get("a/b/c", 0..9).await.unwrap(), "new");
    create(store, "a/empty", "").await.unwrap();
    assert_eq!(store.get("a/empty", 0..9).await.unwrap(), "");

    let racers = join_all((0..8).map(|racer| create(store, "a-b/race", &racer.to_string()))).await;
    let winners: Vec<_> = (0..8).filter(|racer| racers[*racer].is_ok()).collect();
    assert_eq!(winners.len(), 1);
    assert_eq!(
        store.get("a-b/race", 0..9).await.unwrap(),
        winners[0].to_string()
    );

    assert_eq!(names(store, "a").await, ["a/b/c", "a/empty"]);
    assert_eq!(store.list("a/b", None).await.unwrap().objects[0].bytes, 3);
    assert_eq!(store.list_directories("").await.unwrap(), ["a", "a-b"]);
    assert_eq!(store.list_directories("a").await.unwrap(), ["b"]);
    assert!(store.list_directories("missing").await.unwrap().is_empty());

    for name in ["../x", "/x", "a//x", "a/", "a/.x", "a\n", &"x".repeat(1025)] {
        assert_eq!(kind(create(store, name, "").await), Denied);
        assert_eq!(kind(store.get(name, 0..1).await), Denied);
        assert_eq!(kind(store.list(name, None).await), Denied);
        assert_eq!(kind(store.delete(name).await), Denied);
    }
    for name in names(store, "").await {
        store.delete(&name).await.unwrap();
        assert_eq!(kind(store.get(&name, 0..1).await), NotFound);
    }
    assert!(names(store, "").await.is_empty());
}

/// Checks a listing of more than one page. The directories sort differently with and without their
/// slash.
async fn check_pagination(store: &dyn ObjectStore) {
    let name = |index: usize| format!("many/{}/{index}", ["1", "1-1", "10"][index % 3]);
    let mut all: Vec<_> = (0..PAGE_OBJECTS_MAX + 2).map(name).collect();
    all.sort();
    try_join_all(all.iter().map(|name| create(store, name, "x")))
        .await
        .unwrap();
    assert_eq!(names(store, "many").await, all);
}

#[test]
fn simulated_store_conforms() {
    Simulation::new(1).run(async {
        check_operations(&SimObjectStore::new()).await;
        check_pagination(&SimObjectStore::new()).await;
    });
}

#[test]
fn directory_store_conforms_on_every_engine() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("new/bucket");
    for engine in Engine::REAL {
        on_shard(Some(engine), DirectoryStore::new(&root), check_operations);
        assert_eq!(root.read_dir().unwrap().count(), 0);
    }
    on_shard(None, DirectoryStore::new(root), check_pagination);
}

#[test]
fn cloud_store_conforms_on_every_engine() {
    let server = FakeS3::start();
    for engine in Engine::REAL {
        on_shard(Some(engine), server.store(), check_operations);
    }
    on_shard(None, server.store(), check_pagination);
}

#[test]
#[ignore = "needs credentials, and an empty prefix of a real bucket in TEST_BUCKET_URL"]
fn real_bucket_conforms() {
    let store = CloudStore::open(
        &std::env::var("TEST_BUCKET_URL").unwrap(),
        std::env::vars_os(),
    );
    on_shard(None, store.unwrap(), async |store| {
        check_operations(store).await;
        check_pagination(store).await;
        try_join_all(names(store, "").await.iter().map(|name| store.delete(name)))
            .await
            .unwrap();
    });
}
