//! Keeps partitions moving between shards, by changing the `shard.width` of their topics.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::admin::Admin;
use crate::failure::Failure;
use crate::ledger::Ledger;
use crate::rng::Rng;
use crate::workload::WorkloadPlan;

/// The largest width, which is also the largest shard count of a run.
const WIDTH_MAX: u64 = 3;

/// A client that gives a random topic a random width every 10 to 100 ms, until it is dropped.
pub(crate) struct WidthChanger {
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl WidthChanger {
    pub(crate) fn start(
        bootstrap: &str,
        seed: u64,
        plan: &WorkloadPlan,
        ledger: &Arc<Ledger>,
    ) -> Result<Self, Failure> {
        let admin = Admin::new(bootstrap)?;
        let topics = plan.topics.clone();
        let ledger = Arc::clone(ledger);
        let mut rng = Rng::new(seed ^ u64::from(topics[0].number));
        let (stop, stopped) = mpsc::channel();

        let thread = std::thread::spawn(move || {
            loop {
                let pause = Duration::from_micros(rng.between(10_000, 100_000));
                if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                    return;
                }

                // AlterConfigs replaces all of a topic's configuration.
                let topic = rng.pick(&topics);
                let mut configs = topic.configs();
                configs.push(("shard.width", rng.between(1, WIDTH_MAX + 1).to_string()));
                if let Err(Failure(rejection)) = admin.try_alter(&topic.name(), &configs) {
                    ledger.broken(rejection);
                }
            }
        });
        Ok(Self {
            stop,
            thread: Some(thread),
        })
    }
}

impl Drop for WidthChanger {
    fn drop(&mut self) {
        // The thread is gone only if it has panicked, which the join reports.
        let _ = self.stop.send(());
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the width changer does not panic");
        }
    }
}
