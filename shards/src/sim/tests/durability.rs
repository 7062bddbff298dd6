//! Tests of what a power loss may and may not destroy.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use super::{BLOCK, create, durable_file, filled, open, outcomes, sync, write};
use crate::buf::BLOCK_BYTES;
use crate::io_scheduler::IoClass;
use crate::sim::{EIO, IoKind, Matching, Simulation};
use crate::{dir, sleep, spawn};

const SEEDS: u64 = 200;

async fn sync_dir(path: &str) {
    dir::sync(Path::new(path)).await.expect("synced");
}

/// Returns the first byte of each sector of `/f`, or `None` if the file is unreadable.
fn sectors(sim: &Simulation) -> Option<Vec<u8>> {
    let bytes = sim.read_file(Path::new("/f")).ok()?;
    Some(bytes.chunks(512).map(|sector| sector[0]).collect())
}

fn exists(sim: &Simulation, path: &str) -> bool {
    sim.read_file(Path::new(path)).is_ok()
}

#[test]
fn synced_writes_survive_power_cut() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 4);
        sim.run(async {
            let file = open("/f").await;
            write(&file, 2, 2).await;
            write(&file, 5, 3).await;
            sync(&file).await;
        });
        sim.power_cut();
        let seen = sectors(&sim).expect("readable");
        let blocks: Vec<u8> = seen.iter().step_by(8).copied().collect();
        assert_eq!(blocks, [1, 1, 2, 1, 0, 3]);
    }
}

#[test]
fn unsynced_write_may_be_lost_kept_torn_or_unreadable() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 4);
        sim.run(async {
            let file = open("/f").await;
            file.write(IoClass::Wal, 0, &filled(2, 4))
                .await
                .expect("written");
        });
        sim.power_cut();
        let Some(sectors) = sectors(&sim) else {
            return "unreadable";
        };
        let torn_within = |block: &[u8]| block.iter().any(|sector| *sector != block[0]);
        match (sectors.contains(&1), sectors.contains(&2)) {
            (true, false) => "lost",
            (false, true) => "kept",
            _ if sectors.chunks(8).any(torn_within) => "torn by sector",
            _ => "torn by block",
        }
    });
    let all = [
        "kept",
        "lost",
        "torn by block",
        "torn by sector",
        "unreadable",
    ];
    assert_eq!(seen.keys().copied().collect::<Vec<_>>(), all, "{seen:?}");
}

#[test]
fn unsynced_writes_survive_in_any_subset() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 2);
        sim.run(async {
            let file = open("/f").await;
            write(&file, 0, 2).await;
            write(&file, 1, 2).await;
        });
        sim.power_cut();
        sectors(&sim).map(|sectors| (sectors[0], sectors[8]))
    });
    for both in [(1, 1), (1, 2), (2, 1), (2, 2)] {
        assert!(seen.contains_key(&Some(both)), "{seen:?}");
    }
}

#[test]
fn sync_does_not_cover_writes_completed_after_submission() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 2);
        sim.faults()
            .slow(Matching::kind(IoKind::Sync), 1, Duration::from_secs(1));
        sim.run(async {
            let file = open("/f").await;
            write(&file, 0, 2).await;
            let other = file.clone();
            let late = spawn("late", async move {
                sleep(Duration::from_millis(500)).await;
                write(&other, 1, 2).await;
            });
            sync(&file).await;
            late.await.expect("it completed long before the sync");
        });
        sim.power_cut();
        let sectors = sectors(&sim);
        let first = sectors.as_ref().map(|sectors| sectors[..8].to_vec());
        assert!(
            first.is_none_or(|first| first == [2; 8]),
            "the covered one is never lost"
        );
        sectors.map(|sectors| sectors[8])
    });
    assert!(
        seen.contains_key(&Some(1)) && seen.contains_key(&Some(2)),
        "{seen:?}"
    );
}

#[test]
fn durable_write_covers_earlier_writes() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 3);
        sim.run(async {
            let file = open("/f").await;
            write(&file, 0, 2).await;
            file.write_durable(IoClass::Wal, BLOCK, &filled(3, 1))
                .await
                .expect("durable");
        });
        sim.power_cut();
        let sectors = sectors(&sim).expect("readable");
        assert_eq!([sectors[0], sectors[8], sectors[16]], [2, 3, 1]);
    }
}

#[test]
fn dsync_write_covers_only_its_own_bytes() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 3);
        sim.run(async {
            let file = open("/f").await;
            write(&file, 0, 2).await;
            let dsync = file.open_dsync().await.expect("opened");
            dsync
                .overwrite(IoClass::Wal, BLOCK, &filled(3, 1))
                .await
                .expect("durable");
        });
        sim.power_cut();
        let sectors = sectors(&sim)?;
        assert_eq!(sectors[8..16], [3; 8]);
        Some(sectors[0])
    });
    assert!(
        seen.contains_key(&Some(1)) && seen.contains_key(&Some(2)),
        "{seen:?}"
    );
}

#[test]
fn older_change_never_overwrites_newer_durable_one() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 1);
        sim.run(async {
            let file = open("/f").await;
            write(&file, 0, 2).await;
            let dsync = file.open_dsync().await.expect("opened");
            dsync
                .overwrite(IoClass::Wal, 0, &filled(3, 1))
                .await
                .expect("durable");
        });
        sim.power_cut();
        assert_eq!(sectors(&sim), Some(vec![3; 8]));
    }
}

#[test]
fn dsync_write_over_unsynced_space_can_be_lost() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 1);
        sim.run(async {
            let file = open("/f").await;
            write(&file, BLOCK, 0).await;
            let dsync = file.open_dsync().await.expect("opened");
            let written = dsync.overwrite(IoClass::Wal, BLOCK, &filled(3, 1)).await;
            written.expect("written");
        });
        sim.power_cut();
        sectors(&sim)?.get(8).copied()
    });
    assert!(seen.contains_key(&Some(0)), "{seen:?}");
}

#[test]
fn unsynced_size_and_data_survive_independently() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 1);
        sim.run(async {
            let file = open("/f").await;
            file.write(IoClass::Wal, BLOCK, &filled(2, 2))
                .await
                .expect("written");
        });
        sim.power_cut();
        let sectors = sectors(&sim)?;
        Some((sectors.len() / 8, sectors.get(8).copied()))
    });
    // If the new file size survives the power loss without the data, the added blocks read as
    // zeros. The file may also keep only part of its growth.
    for outcome in [(1, None), (2, Some(2)), (3, Some(0)), (3, Some(2))] {
        assert!(seen.contains_key(&Some(outcome)), "{outcome:?} in {seen:?}");
    }
}

#[test]
fn only_unsynced_truncation_can_be_lost() {
    let truncated = |seed, is_synced| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 4);
        sim.run(async move {
            let file = open("/f").await;
            file.truncate(BLOCK).await.expect("truncated");
            if is_synced {
                sync(&file).await;
            }
        });
        sim.power_cut();
        sectors(&sim).expect("readable").len() / 8
    };
    let unsynced = outcomes(SEEDS, |seed| truncated(seed, false));
    assert_eq!(unsynced.keys().copied().collect::<Vec<_>>(), [1, 4]);
    let synced = outcomes(SEEDS, |seed| truncated(seed, true));
    assert_eq!(synced.keys().copied().collect::<Vec<_>>(), [1]);
}

#[test]
fn new_file_entry_needs_directory_sync() {
    let named = |seed, of_dir| {
        let mut sim = Simulation::new(seed);
        sim.run(async move {
            let file = create("/f").await;
            file.write_durable(IoClass::Wal, 0, &filled(1, 1))
                .await
                .expect("durable");
            if of_dir {
                sync_dir("/").await;
            }
        });
        sim.power_cut();
        exists(&sim, "/f")
    };
    assert_eq!(
        outcomes(SEEDS, |seed| named(seed, false)).len(),
        2,
        "lost or kept"
    );
    let with_dir = outcomes(SEEDS, |seed| named(seed, true));
    assert_eq!(with_dir.into_keys().collect::<Vec<_>>(), [true]);
}

#[test]
fn directory_sync_does_not_cover_file_data() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        sim.run(async {
            let file = create("/f").await;
            write(&file, 0, 1).await;
            sync_dir("/").await;
        });
        sim.power_cut();
        assert!(
            sim.read_file(Path::new("/f"))
                .map_or(true, |bytes| bytes.len() <= BLOCK_BYTES)
        );
        sectors(&sim).map(|sectors| sectors.len())
    });
    assert!(
        seen.contains_key(&Some(0)) && seen.contains_key(&Some(8)),
        "{seen:?}"
    );
}

#[test]
fn lost_directory_loses_its_contents() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        sim.run(async {
            dir::create_all(Path::new("/a/b")).await.expect("made");
            let file = create("/a/b/f").await;
            file.write_durable(IoClass::Wal, 0, &filled(1, 1))
                .await
                .expect("durable");
            sync_dir("/a/b").await;
        });
        sim.power_cut();
        exists(&sim, "/a/b/f")
    });
    assert_eq!(
        seen.len(),
        2,
        "neither /a nor /a/b had been synced: {seen:?}"
    );
}

#[test]
fn unsynced_rename_is_atomic() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        sim.run(async {
            for (path, byte) in [("/old", 1), ("/new", 2)] {
                let file = create(path).await;
                file.write_durable(IoClass::Wal, 0, &filled(byte, 1))
                    .await
                    .expect("durable");
            }
            sync_dir("/").await;
            dir::rename(Path::new("/new"), Path::new("/old"))
                .await
                .expect("renamed");
        });
        sim.power_cut();
        let first = |path| sim.read_file(Path::new(path)).ok().map(|bytes| bytes[0]);
        (first("/old"), first("/new"))
    });
    let whole = [(Some(1), Some(2)), (Some(2), None)];
    assert_eq!(seen.into_keys().collect::<Vec<_>>(), whole);
}

#[test]
fn cross_directory_rename_needs_both_syncs() {
    let moved = |seed, synced: &'static [&'static str]| {
        let mut sim = Simulation::new(seed);
        sim.run(async move {
            dir::create_all(Path::new("/a")).await.expect("made");
            dir::create_all(Path::new("/b")).await.expect("made");
            drop(create("/a/f").await);
            sync_dir("/").await;
            sync_dir("/a").await;
            dir::rename(Path::new("/a/f"), Path::new("/b/f"))
                .await
                .expect("renamed");
            for path in synced {
                sync_dir(path).await;
            }
        });
        sim.power_cut();
        assert_ne!(
            exists(&sim, "/a/f"),
            exists(&sim, "/b/f"),
            "the file has exactly one name"
        );
        exists(&sim, "/b/f")
    };
    assert_eq!(outcomes(SEEDS, |seed| moved(seed, &["/a"])).len(), 2);
    assert_eq!(outcomes(SEEDS, |seed| moved(seed, &["/b"])).len(), 2);
    let both = outcomes(SEEDS, |seed| moved(seed, &["/b", "/a"]));
    assert_eq!(both.into_keys().collect::<Vec<_>>(), [true]);
}

#[test]
fn durable_entry_change_is_not_undone_by_earlier_change() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::new(seed);
        sim.run(async {
            dir::create_all(Path::new("/a")).await.expect("made");
            dir::create_all(Path::new("/b")).await.expect("made");
            drop(create("/a/f").await);
            sync_dir("/").await;
            sync_dir("/a").await;
            dir::rename(Path::new("/a/f"), Path::new("/b/f"))
                .await
                .expect("renamed");
            dir::remove_file(Path::new("/b/f")).await.expect("removed");
            sync_dir("/b").await;
        });
        sim.power_cut();
        assert!(!exists(&sim, "/a/f") && !exists(&sim, "/b/f"));
    }
}

#[test]
fn removed_file_may_reappear_until_directory_sync() {
    let back = |seed, is_synced| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 4, 1);
        sim.run(async move {
            dir::remove_file(Path::new("/f")).await.expect("removed");
            if is_synced {
                sync_dir("/").await;
            }
        });
        sim.power_cut();
        sectors(&sim).map(|sectors| sectors[0])
    };
    let unsynced = outcomes(SEEDS, |seed| back(seed, false));
    assert_eq!(unsynced.into_keys().collect::<Vec<_>>(), [None, Some(4)]);
    let synced = outcomes(SEEDS, |seed| back(seed, true));
    assert_eq!(synced.into_keys().collect::<Vec<_>>(), [None]);
}

#[test]
fn removed_tree_may_partly_reappear() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        sim.run(async {
            dir::create_all(Path::new("/d")).await.expect("made");
            for path in ["/d/x", "/d/y"] {
                drop(create(path).await);
            }
            sync_dir("/d").await;
            sync_dir("/").await;
            dir::remove_dir_all(Path::new("/d")).await.expect("removed");
        });
        sim.power_cut();
        (exists(&sim, "/d/x"), exists(&sim, "/d/y"))
    });
    assert_eq!(seen.len(), 4, "{seen:?}");
}

#[test]
fn directory_sync_does_not_cover_later_entries() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        sim.faults()
            .slow(Matching::kind(IoKind::SyncDir), 1, Duration::from_secs(1));
        sim.run(async {
            drop(create("/early").await);
            let late = spawn("late", async {
                sleep(Duration::from_millis(500)).await;
                drop(create("/late").await);
            });
            sync_dir("/").await;
            late.await.expect("it completed long before the sync");
        });
        sim.power_cut();
        assert!(exists(&sim, "/early"));
        exists(&sim, "/late")
    });
    assert_eq!(seen.len(), 2, "{seen:?}");
}

#[test]
fn retrying_failed_sync_does_not_make_data_durable() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 1);
        sim.faults().fail(Matching::kind(IoKind::Sync), 0, EIO);
        sim.run(async {
            let file = open("/f").await;
            write(&file, 0, 2).await;
            file.sync(IoClass::Wal)
                .await
                .expect_err("the injected fault fails the sync");
            sync(&file).await;
        });
        sim.power_cut();
        sectors(&sim).map(|sectors| sectors[0])
    });
    assert!(seen.contains_key(&Some(1)), "{seen:?}");
}

#[test]
fn fake_sync_does_not_make_data_durable() {
    let seen = outcomes(SEEDS, |seed| {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 1);
        sim.faults().fake_syncs(true);
        sim.run(async {
            let file = open("/f").await;
            file.write_durable(IoClass::Wal, 0, &filled(2, 1))
                .await
                .expect("the fake sync succeeds");
        });
        sim.power_cut();
        sectors(&sim).map(|sectors| sectors[0])
    });
    assert!(seen.contains_key(&Some(1)), "{seen:?}");
}

#[test]
fn second_power_cut_changes_nothing() {
    let mut sim = Simulation::new(9);
    durable_file(&mut sim, 1, 4);
    sim.run(async {
        let file = open("/f").await;
        file.write(IoClass::Wal, 0, &filled(2, 4))
            .await
            .expect("written");
    });
    sim.power_cut();
    let once = sectors(&sim);
    sim.power_cut();
    assert_eq!(once, sectors(&sim));
    assert!(sim.disk_is_synced());
    let bytes: BTreeSet<u8> = once.unwrap_or_default().into_iter().collect();
    assert!(
        bytes.is_subset(&BTreeSet::from([1, 2])),
        "only written bytes appear"
    );
}
