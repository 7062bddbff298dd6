use std::fs;

use super::tree::HEAD_BYTES;
use super::*;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// A linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 33) % end
    }

    /// Returns one of few keys. Some are longer than the tree allows, and differ only at the end.
    fn key(&mut self) -> Vec<u8> {
        let mut key = vec![b'k', self.below(12) as u8];
        match self.below(8) {
            0 => key.resize(HEAD_BYTES - 2, 7),
            1 => key.resize(70_000, 7),
            _ => {}
        }
        for _ in 0..self.below(3) {
            key.push(self.below(3) as u8);
        }
        key
    }
}

fn check_scan(store: &StateStore, model: &Model, random: &mut Random) {
    let range = random.key()..random.key();
    let is_reverse = random.below(2) == 0;
    let count = 1 + random.below(20) as usize;

    let mut expected = Vec::from_iter(model.iter().filter(|(key, _)| range.contains(*key)));
    if is_reverse {
        expected.reverse();
    }
    expected.truncate(count);

    let mut found = Vec::new();
    let visit = |key: &[u8], value: &[u8]| {
        found.push((key.to_vec(), value.to_vec()));
        Ok(found.len() < count)
    };
    store.scan_in(range, is_reverse, visit).unwrap();
    assert!(found.iter().map(|(key, value)| (key, value)).eq(expected));
}

#[test]
fn equals_a_map_through_failed_steps_commits_and_crashes() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = StateStore::open(directory.path()).unwrap();
    let mut random = Random(1);
    let mut model = Model::new();

    for round in 0..3000_u32 {
        let key = random.key();
        let value = (random.below(5) < 2).then(|| round.to_be_bytes().to_vec());
        if random.below(10) == 0 {
            let failed = store.atomically(|store| {
                store.put(key.clone(), value)?;
                store.first(prefixed(b"k"), false)?;
                store.put(key.clone(), Some(vec![0; ENTRY_BYTES_MAX]))
            });
            assert!(matches!(failed, Err(DataflowError::Limit(_))));
        } else {
            store.put(key.clone(), value.clone()).unwrap();
            match value {
                Some(value) => model.insert(key, value),
                None => model.remove(&key),
            };
        }

        if round % 10 == 0 {
            store.commit().unwrap();
        }
        if round % 100 == 0 {
            store.persist().unwrap();
        }
        if round % 700 == 0 {
            store.put(b"k-lost".to_vec(), Some(Vec::new())).unwrap();
            store.commit().unwrap();
            drop(store);
            store = StateStore::open(directory.path()).unwrap();
            assert_eq!(store.get(b"k-lost").unwrap(), None);
        }

        let probe = random.key();
        assert_eq!(store.get(&probe).unwrap().as_ref(), model.get(&probe));
        check_scan(&store, &model, &mut random);
    }
}

#[test]
fn readers_see_only_commits_and_namespaces_are_separate() {
    let mut store = StateStore::in_memory().unwrap();
    let reader = store.reader();
    let other = Namespace(1);
    store
        .within(other, |store| store.put(b"k".to_vec(), Some(vec![1])))
        .unwrap();
    assert_eq!(reader.snapshot().get(other, b"k").unwrap(), None);
    assert_eq!(store.pending().count(), 0);

    store.commit().unwrap();
    assert_eq!(reader.snapshot().get(other, b"k").unwrap(), Some(vec![1]));
    assert_eq!(store.first(prefixed(b"k"), false).unwrap(), None);
}

#[test]
fn scan_of_a_queue_starts_after_its_deleted_keys() {
    let mut store = StateStore::in_memory().unwrap();
    let key = |number: u32| [&b"q"[..], &number.to_be_bytes()].concat();
    for number in 0..1000 {
        store.put(key(number), Some(Vec::new())).unwrap();
    }
    for _ in 0..900 {
        let (front, _) = store.first(prefixed(b"q"), false).unwrap().unwrap();
        store.put(front, None).unwrap();
    }

    // Only the last tombstone is left to pass.
    let mut queue = prefixed(b"\0q");
    let part = store.empty_ranges.borrow().take_part(&mut queue, false);
    assert_eq!(part.unwrap().start[1..], key(899));
}

#[test]
fn damage_fails_the_read_the_next_commit_and_the_next_open() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = StateStore::open(directory.path()).unwrap();
    store.put(b"key".to_vec(), Some(vec![1; 100])).unwrap();
    store.commit().unwrap();
    store.persist().unwrap();
    drop(store);

    for table in fs::read_dir(directory.path().join("tables")).unwrap() {
        let path = table.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        bytes[40] ^= 1;
        fs::write(path, bytes).unwrap();
    }

    let mut store = StateStore::open(directory.path()).unwrap();
    assert!(matches!(store.get(b"key"), Err(DataflowError::Storage(_))));
    assert!(store.commit().is_err());
    assert!(StateStore::open(directory.path()).is_err());
}
