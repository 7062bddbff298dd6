//! Random histories of a destination that mirrors a source cluster. Whenever the source cluster is
//! idle, the mirror must converge to the same batches, leader epochs, log start offsets and
//! committed records. The mirror's fetch offset must not move backwards, except after a truncation
//! or to the log start offset.

use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::random_uuid;
use tailwater_shards::sim::{CutKind, CutMoment};
use tailwater_sim::{BucketFault, SimBucket};
use uuid::Uuid;

use crate::fixture::Fixture;
use crate::model::{Partition, below};
use crate::sites::DISKLESS;
use crate::source::Source;

fn step(source: &mut Source) {
    let index = below(source.partitions.len());
    let of = &mut source.partitions[index];
    match below(200) {
        0..70 => of.produce(1 + below(4), below(600), None),
        70..120 => of.produce(1 + below(4), below(600), Some(below(3) as i64)),
        120..165 => of.end_transaction(below(3) as i64, below(2) == 0),
        165..169 => {
            of.end += below(5) as i64;
            of.produce(1, 8, None);
        }
        169..175 => of.elect(0),
        // A diskless mirror never follows a loss of records.
        175..183 if source.has_diskless_mirror => of.elect(0),
        175..183 => of.elect(1 + below(12)),
        183..187 => of.start += below((of.last_stable_offset() - of.start) as usize + 1) as i64,
        187..191 => source.damages += 1,
        191..198 => source.is_down = below(4) == 0,
        198 => source.partitions.push(Partition::default()),
        // An old source cluster is fetched by topic name, so the mirror cannot detect that the
        // topic was recreated.
        _ if source.is_old => {}
        _ => {
            (source.topic_id, source.partitions) =
                (Uuid::from_bytes(random_uuid()), vec![Partition::default()])
        }
    }
}

fn history(seed: u64) -> Result<(), String> {
    let mut lab = Fixture::new(seed);
    lab.source.borrow_mut().is_old = seed % 4 == 3;
    lab.link(&[("on.source.loss", "follow")]);
    run_rounds(&mut lab, seed)
}

/// Like [`history`], with a diskless mirror. Its bucket is healthy, slow or flaky, and the mirror
/// may be restarted before it has uploaded a segment.
fn diskless_history(seed: u64) -> Result<(), String> {
    let mut lab = Fixture::new(seed);
    let bucket = SimBucket::new(false);
    let mut remote = bucket.config(50);
    if seed % 2 == 1 {
        remote.roll_ms = 600_000;
    }
    lab.config.remote = Some(remote);
    lab.restart();
    lab.wait(1);

    lab.source.borrow_mut().is_old = seed % 5 == 4;
    lab.source.borrow_mut().has_diskless_mirror = true;
    lab.link(&[&[("on.source.loss", "follow")], DISKLESS].concat());
    match seed % 3 {
        1 => bucket.inject(BucketFault::Slow(Duration::from_millis(20))),
        2 => bucket.inject(BucketFault::Flaky(Duration::from_millis(50))),
        _ => {}
    }
    run_rounds(&mut lab, seed)
}

/// Changes the source while the mirror crashes, and compares the two after each round.
fn run_rounds(lab: &mut Fixture, seed: u64) -> Result<(), String> {
    for _ in 0..4 {
        let [nth, moment, kind, shards] = lab.sim.run(async { [500, 2, 2, 3].map(below) });
        let moment = [CutMoment::Submitted, CutMoment::Completed][moment];
        lab.sim.cut_at_io(
            1 + nth as u64,
            moment,
            [CutKind::Kill, CutKind::PowerCut][kind],
        );
        lab.config.cpus = (0..=shards).collect();
        for _ in 0..80 {
            if !lab.is_running() {
                lab.restart();
            }
            lab.change(step);
            lab.sim.run_for(Duration::from_millis(60));
        }
        lab.sim.cancel_cut();
        if !lab.is_running() {
            lab.restart();
        }
        lab.change(|source| (source.is_down, source.damages) = (false, 0));
        lab.catch_up()
            .map_err(|why| format!("seed {seed}: {why}: {:?}", lab.status()))?;
    }
    Ok(())
}

/// Returns the first `count` seeds, unless `LINK_SEEDS=FROM..TO` selects others.
pub fn seeds(count: u64) -> std::ops::Range<u64> {
    let seeds = std::env::var("LINK_SEEDS").unwrap_or_else(|_| format!("0..{count}"));
    let (from, to) = seeds.split_once("..").unwrap();
    from.parse().unwrap()..to.parse().unwrap()
}

#[test]
fn mirror_converges_to_source() {
    seeds(40).try_for_each(history).unwrap();
}

/// An old source is addressed by topic name in every request.
#[test]
fn prefixed_mirror_converges_to_source() {
    for seed in seeds(4) {
        let mut lab = Fixture::new(seed);
        lab.source.borrow_mut().is_old = seed % 2 == 1;
        lab.mirror = "east.orders";
        lab.link(&[("on.source.loss", "follow"), ("topic.prefix", "east.")]);
        run_rounds(&mut lab, seed).unwrap();
    }
}

#[test]
fn diskless_mirror_converges_to_source() {
    seeds(20).try_for_each(diskless_history).unwrap();
}

#[test]
fn every_mutant_is_caught() {
    for bug in [
        Mutant::ProducerStateNotTruncated,
        Mutant::DivergenceIgnored,
        Mutant::CorruptBatchCopied,
    ] {
        mutant::set(Some(bug));
        let fails = |seed: &u64| !matches!(std::panic::catch_unwind(|| history(*seed)), Ok(Ok(())));
        let seed = (0..100).find(fails);
        mutant::set(None);
        history(seed.unwrap_or_else(|| panic!("{bug:?} is not caught"))).unwrap();
    }
}
