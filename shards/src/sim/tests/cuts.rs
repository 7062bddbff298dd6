//! Tests of crashes injected at a chosen operation, using a small log that must survive all of
//! them.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;

use super::{BLOCK, boot, create, durable_file, filled, flag, open, write};
use crate::dir;
use crate::file::{File, OpenOptions};
use crate::io_scheduler::IoClass;
use crate::sim::{CutKind, CutMoment, ProcessExit, Simulation};

#[test]
fn crash_at_submission_stops_task_immediately() {
    let mut sim = Simulation::new(1);
    durable_file(&mut sim, 1, 2);
    sim.cut_at_io(2, CutMoment::Submitted, CutKind::Kill);
    let reached = Rc::new(Cell::new(0));
    let at = Rc::clone(&reached);
    let process = boot(&mut sim, async move {
        let file = open("/f").await;
        write(&file, 0, 2).await;
        at.set(1);
        let block = filled(2, 1);
        let second = file.write(IoClass::Wal, BLOCK, &block);
        // The task must not continue past the submission, even within this poll.
        let mut second = std::pin::pin!(second);
        std::future::poll_fn(|cx| {
            let polled = second.as_mut().poll(cx);
            at.set(2);
            polled.map(drop)
        })
        .await;
    });
    assert_eq!(sim.run_until_ended(process), ProcessExit::Killed);
    assert_eq!(reached.get(), 1);
    sim.run_until_idle();
    assert_eq!(sim.read_file(Path::new("/f")).expect("readable")[0], 2);
}

#[test]
fn crash_at_completion_applies_write_without_waking_task() {
    let mut sim = Simulation::new(1);
    durable_file(&mut sim, 1, 1);
    sim.cut_at_io(1, CutMoment::Completed, CutKind::Kill);
    let (reported, is_reported) = flag();
    let process = boot(&mut sim, async move {
        let file = open("/f").await;
        write(&file, 0, 2).await;
        reported.set(true);
    });
    assert_eq!(sim.run_until_ended(process), ProcessExit::Killed);
    assert_eq!(sim.read_file(Path::new("/f")).expect("readable")[0], 2);
    assert!(!is_reported.get());
}

#[test]
fn power_cut_can_fall_between_write_and_sync() {
    let mut kept = [false; 2];
    for seed in 0..100 {
        let mut sim = Simulation::new(seed);
        durable_file(&mut sim, 1, 1);
        sim.cut_at_io(1, CutMoment::Completed, CutKind::PowerCut);
        let process = boot(&mut sim, async {
            let file = open("/f").await;
            let written = file.write_durable(IoClass::Wal, 0, &filled(2, 1)).await;
            unreachable!("expected a crash before the write returned: {written:?}");
        });
        assert_eq!(sim.run_until_ended(process), ProcessExit::PowerCut);
        assert_eq!(sim.io_counts().syncs, 0);
        if let Ok(bytes) = sim.read_file(Path::new("/f")) {
            kept[usize::from(bytes[0] == 2)] = true;
        }
    }
    assert_eq!(kept, [true; 2]);
}

/// Appends ten blocks to a log, each filled with its number. `acknowledged` counts the blocks
/// reported as durable.
async fn append_all(acknowledged: Rc<Cell<u8>>) {
    let options = OpenOptions {
        create_new: true,
        write: true,
    };
    let file = match File::open(Path::new("/d/log"), options).await {
        Ok(file) => {
            dir::sync(Path::new("/d")).await.expect("synced");
            file
        }
        Err(_) => open("/d/log").await,
    };
    for byte in recovered(&file).await..10 {
        let block = filled(byte + 1, 1);
        let at = u64::from(byte) * BLOCK;
        file.write_durable(IoClass::Wal, at, &block)
            .await
            .expect("durable");
        acknowledged.set(byte + 1);
    }
}

/// Syncs the log and returns the number of intact blocks at its start.
async fn recovered(file: &File) -> u8 {
    file.sync(IoClass::Maintenance).await.expect("synced");
    for byte in 0..10 {
        let read = file
            .read(IoClass::Maintenance, u64::from(byte) * BLOCK, 4096)
            .await;
        let is_whole =
            read.is_ok_and(|read| read.len() == 4096 && read.iter().all(|b| *b == byte + 1));
        if !is_whole {
            return byte;
        }
    }
    10
}

/// Runs the log with a crash at the `nth` operation. Returns the numbers of acknowledged and
/// surviving blocks, or `None` if the log finished before the crash.
fn acknowledged_and_surviving(
    seed: u64,
    nth: u64,
    moment: CutMoment,
    kind: CutKind,
    fake_syncs: bool,
) -> Option<(u8, u8)> {
    let mut sim = Simulation::new(seed);
    sim.run(async {
        dir::create_all(Path::new("/d")).await.expect("made");
        dir::sync(Path::new("/")).await.expect("synced");
    });
    sim.faults().fake_syncs(fake_syncs);
    sim.cut_at_io(nth, moment, kind);
    let acknowledged = Rc::new(Cell::new(0));
    let process = boot(&mut sim, append_all(Rc::clone(&acknowledged)));
    if sim.run_until_ended(process) == ProcessExit::Returned {
        return None;
    }
    let left = sim.run(async {
        match File::open(
            Path::new("/d/log"),
            OpenOptions {
                create_new: false,
                write: true,
            },
        )
        .await
        {
            Ok(file) => recovered(&file).await,
            Err(_) => 0,
        }
    });
    Some((acknowledged.get(), left))
}

#[test]
fn log_keeps_acknowledged_writes_at_every_crash_point() {
    for kind in [CutKind::PowerCut, CutKind::Kill] {
        for moment in [CutMoment::Submitted, CutMoment::Completed] {
            let cuts = Cell::new(0);
            for seed in 0..10 {
                for nth in 1.. {
                    let Some((acknowledged, left)) =
                        acknowledged_and_surviving(seed, nth, moment, kind, false)
                    else {
                        break;
                    };
                    cuts.set(cuts.get() + 1);
                    assert!(
                        left >= acknowledged,
                        "seed {seed}, operation {nth}, {moment:?}"
                    );
                    assert!(left <= acknowledged + 1, "no more than was in flight");
                }
            }
            assert!(cuts.get() > 200, "a crash was injected at every operation");
        }
    }
}

#[test]
fn fake_syncs_lose_acknowledged_writes() {
    let lost = (0..20).any(|seed| {
        acknowledged_and_surviving(seed, 10, CutMoment::Submitted, CutKind::PowerCut, true)
            .is_some_and(|(acknowledged, left)| left < acknowledged)
    });
    assert!(lost);
}

#[test]
fn disk_persists_across_restarts() {
    let mut sim = Simulation::new(3);
    let seen = Rc::new(RefCell::new(Vec::new()));
    for generation in 1..4_u8 {
        let to = Rc::clone(&seen);
        let process = boot(&mut sim, async move {
            let name = format!("/generation-{generation}");
            write(&create(&name).await, 0, generation).await;
            let names = dir::list(Path::new("/")).await.expect("listed");
            to.borrow_mut().push(names.len());
        });
        assert_eq!(sim.run_until_ended(process), ProcessExit::Returned);
    }
    assert_eq!(*seen.borrow(), [1, 2, 3]);
}
