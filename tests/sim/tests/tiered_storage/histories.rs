//! Random histories with tiered storage and encryption. `tailwater-sim --mixed` runs many more.

use tailwater_shards::mutant::Mutant;
use tailwater_sim::cluster::{DiskFault, run_full_disk_history, run_history};
use tailwater_sim::{Features, Options, Stats, TieringStats, run};

const STANDALONE_HISTORIES: u64 = 12;
const CLUSTER_HISTORIES: u64 = 2;
/// A history may draw no fault of the bucket, so more are run until some have.
const CLUSTER_HISTORIES_MAX: u64 = 8;

fn tiered(seed: u64) -> Features {
    Features {
        is_tiered: true,
        is_encrypted: seed.is_multiple_of(3),
        ..Features::default()
    }
}

fn run_standalone(seed: u64, features: Features) -> Stats {
    let options = Options {
        features,
        ..Options::default()
    };
    run(seed, &options).unwrap_or_else(|violation| panic!("{features:?}: {violation}"))
}

fn assert_covered(sum: TieringStats, histories: u64) {
    assert!(sum.uploads >= 10 * histories, "{sum:?}");
    assert!(sum.remote_fetch_bytes >= 10_000 * histories, "{sum:?}");
    assert!(
        sum.failed_requests >= histories && sum.orphans_deleted > 0,
        "{sum:?}"
    );
}

#[test]
fn all_properties_hold_in_tiered_standalone_histories() {
    let mut sum = TieringStats::default();
    for seed in 0..STANDALONE_HISTORIES {
        sum += run_standalone(seed, tiered(seed)).tiering;
    }
    assert_covered(sum, STANDALONE_HISTORIES);
}

#[test]
fn all_properties_hold_in_encrypted_standalone_histories() {
    let features = Features {
        is_encrypted: true,
        ..Features::default()
    };
    for seed in 0..STANDALONE_HISTORIES {
        run_standalone(seed, features);
    }
}

#[test]
fn all_properties_hold_in_tiered_cluster_histories() {
    let mut sum = TieringStats::default();
    for seed in 0..CLUSTER_HISTORIES_MAX {
        let has_failures = sum.failed_requests >= CLUSTER_HISTORIES && sum.orphans_deleted > 0;
        if seed >= CLUSTER_HISTORIES && has_failures {
            break;
        }
        let stats = run_history(seed, tiered(seed), None);
        sum += stats
            .unwrap_or_else(|report| panic!("{:?}: {report}", tiered(seed)))
            .tiering;
    }
    assert_covered(sum, CLUSTER_HISTORIES);
    assert!(sum.attaches > 0, "{sum:?}");
}

#[test]
fn all_properties_hold_in_a_diskless_cluster_history() {
    let features = Features {
        is_diskless: true,
        ..tiered(0)
    };
    run_history(0, features, None).unwrap_or_else(|report| panic!("{report}"));
}

/// A seed that gives three nodes with one shard each.
const SMALL_CLUSTER_SEED: u64 = 206;

/// Runs a history of disks that fill.
fn fill_disks(seed: u64, fault: DiskFault, bug: Option<Mutant>) -> Result<TieringStats, String> {
    let features = Features {
        is_diskless: fault == DiskFault::FillAll,
        ..tiered(seed)
    };
    Ok(run_full_disk_history(seed, features, fault, bug)?.tiering)
}

#[test]
fn all_properties_hold_while_hybrid_topics_fill_the_disks() {
    // A history may leave the disks more room than its clients use.
    let has_evicted = |seed| {
        let stats = fill_disks(seed, DiskFault::Shrink, None);
        stats
            .unwrap_or_else(|report| panic!("{report}"))
            .evicted_bytes
            > 0
    };
    assert!((SMALL_CLUSTER_SEED..SMALL_CLUSTER_SEED + CLUSTER_HISTORIES_MAX).any(has_evicted));
}

#[test]
fn all_properties_hold_while_one_disk_stays_full() {
    fill_disks(SMALL_CLUSTER_SEED, DiskFault::FillAll, None)
        .unwrap_or_else(|report| panic!("{report}"));
}

#[test]
fn history_detects_a_partition_that_stays_unwritable() {
    let report = fill_disks(
        SMALL_CLUSTER_SEED,
        DiskFault::FillAll,
        Some(Mutant::OnlyOwnPartitionsReconciled),
    )
    .unwrap_err();
    assert!(report.contains("becomes writable"), "{report}");
}

#[test]
fn same_seed_gives_the_same_tiered_and_encrypted_history() {
    assert_eq!(
        run_standalone(3, tiered(3)).trace,
        run_standalone(3, tiered(3)).trace
    );
}
