//! Tests of the commit protocols. A step is the moment before or after a request to the storage or
//! the catalog.

mod fixture;
mod merges;
mod reader;
mod reloads;
mod rewrites;
mod rollbacks;
mod tables;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use tailwater_analytics_api::SinkMode;
use tailwater_jobs::JobError;
use tokio::sync::{Notify, Semaphore};

use self::fixture::{FORMATS, Fixture};
use crate::error::Result;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// The writer never continues.
    Kill,
    /// One request or its response is lost.
    Error,
    /// The writer continues after another one has committed.
    Suspend,
}

struct FaultPlan {
    fault: Fault,
    steps_left: AtomicI64,
    reached: Notify,
    /// Closed to let the writer continue.
    gate: Semaphore,
}

tokio::task_local! {
    static PLAN: Arc<FaultPlan>;
}

/// Runs a request between two steps.
pub(crate) async fn with_faults<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    step().await?;
    let response = request.await;
    step().await.and(response)
}

async fn step() -> Result<()> {
    let Ok(plan) = PLAN.try_with(Arc::clone) else {
        return Ok(());
    };
    match (plan.fault, plan.steps_left.fetch_sub(1, Ordering::Relaxed)) {
        (Fault::Error, 0) => return Err(JobError::Unavailable("injected".to_owned())),
        (Fault::Kill | Fault::Suspend, ..=0) => {
            plan.reached.notify_one();
            let _closed = plan.gate.acquire().await;
        }
        _ => {}
    }
    Ok(())
}

/// Runs `work`, and returns the number of its requests.
async fn count_requests<T>(work: impl Future<Output = Result<T>>) -> u64 {
    let plan = Arc::new(FaultPlan {
        fault: Fault::Error,
        steps_left: i64::MAX.into(),
        reached: Notify::new(),
        gate: Semaphore::new(0),
    });
    Box::pin(PLAN.scope(plan.clone(), work)).await.unwrap();
    i64::MAX.abs_diff(plan.steps_left.load(Ordering::Relaxed)) / 2
}

/// Runs `writer` up to a fault, then `other`, and then the rest of a suspended writer. Returns
/// `false` if it has fewer steps.
async fn interrupt(
    fault: Fault,
    step: i64,
    writer: impl Future<Output = Result<()>>,
    other: impl Future<Output = ()>,
) -> bool {
    let plan = Arc::new(FaultPlan {
        fault,
        steps_left: step.into(),
        reached: Notify::new(),
        gate: Semaphore::new(0),
    });
    let mut writer = Box::pin(PLAN.scope(plan.clone(), writer));
    let mut outcome = tokio::select! {
        outcome = &mut writer => Some(outcome),
        () = plan.reached.notified() => None,
    };
    other.await;
    if fault == Fault::Suspend && outcome.is_none() {
        plan.gate.close();
        outcome = Some(writer.await);
    }
    assert!(
        matches!(
            outcome,
            None | Some(Ok(()) | Err(JobError::Unavailable(_) | JobError::Conflict(_)))
        ),
        "{outcome:?}"
    );
    plan.steps_left.load(Ordering::Relaxed) < 0
}

/// Interrupts a writer that creates the table, adds a column and adds a row.
async fn check_every_step(fault: Fault, mode: SinkMode) {
    let (formats, expected) = match mode {
        // Offsets 3 and 4 replace the first two rows, which are in other partitions of the table.
        SinkMode::Merge => (&rewrites::FORMATS[..], 2..5),
        _ => (&FORMATS[..], 0..5),
    };
    for &format in formats {
        for step in 0.. {
            let mut table = Fixture::new(format).await;
            table.spec.mode = mode;
            let other = async {
                assert!(table.offsets().is_sorted_by(|a, b| a < b));
                // The second writer's commits end at other offsets.
                table.run([2, 5]).await.unwrap();
            };
            let was_interrupted =
                Box::pin(interrupt(fault, step, table.run([1, 3, 4]), other)).await;
            // This repeats rows if the first writer has moved the offsets back.
            table.run([5]).await.unwrap();
            assert_eq!(
                table.offsets(),
                Vec::from_iter(expected.clone()),
                "{format:?}, {mode:?}, step {step}"
            );
            if !was_interrupted {
                assert!(step > 20, "{format:?} has only {step} steps");
                break;
            }
        }
    }
}

#[tokio::test]
async fn rows_appear_once_after_a_kill_at_any_step() {
    check_every_step(Fault::Kill, SinkMode::Append).await;
}

#[tokio::test]
async fn rows_appear_once_after_any_lost_request_or_response() {
    check_every_step(Fault::Error, SinkMode::Append).await;
}

#[tokio::test]
async fn rows_appear_once_when_a_stale_writer_continues_from_any_step() {
    check_every_step(Fault::Suspend, SinkMode::Append).await;
}

#[tokio::test]
#[ignore = "slow; the nightly run has it"]
async fn changes_are_merged_once_after_any_fault_at_any_step() {
    for fault in [Fault::Kill, Fault::Error, Fault::Suspend] {
        check_every_step(fault, SinkMode::Merge).await;
    }
}
