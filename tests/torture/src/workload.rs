//! A workload: a set of topics and clients that lasts for several rounds and is then replaced.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use crate::admin::Admin;
use crate::check::Checker;
use crate::failure::{Failure, fail};
use crate::java::Java;
use crate::ledger::Ledger;
use crate::load::{Reader, Writer};
use crate::moves::WidthChanger;
use crate::rng::Rng;

/// Timeout for the clients to receive all responses once the broker stays up.
const FINISH_MAX: Duration = Duration::from_secs(90);
/// How long the writers continue during a check. They can be faster than the checker, so without a
/// limit each check would leave more records for the next one than it read.
const LOAD_DURING_CHECK: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Topic {
    pub(crate) number: u32,
    pub(crate) partitions: i32,
    segment_bytes: u64,
    /// Whether the topic has `write.caching`. If so, acks=all guarantees only what acks=1 does:
    /// records survive a process crash.
    write_caching: bool,
}

impl Topic {
    pub(crate) fn name(self) -> String {
        format!("torture-{}", self.number)
    }

    pub(crate) fn configs(self) -> Vec<(&'static str, String)> {
        vec![
            ("segment.bytes", self.segment_bytes.to_string()),
            ("write.caching", self.write_caching.to_string()),
        ]
    }
}

/// The configuration of one producer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriterSpec {
    pub(crate) id: u32,
    pub(crate) topic: Topic,
    /// Whether the producer is idempotent. If so, every record must appear exactly once and in
    /// order, despite any failures.
    pub(crate) idempotent: bool,
    /// Whether the producer has only one request in flight. If so, the first occurrences of its
    /// records must be in order.
    pub(crate) ordered: bool,
    pub(crate) codec: &'static str,
    /// The `acks` setting, in librdkafka's syntax.
    pub(crate) acks: &'static str,
    pub(crate) java: bool,
    pub(crate) in_flight_max: u64,
}

impl WriterSpec {
    pub(crate) fn partition(&self, number: u64) -> i32 {
        i32::try_from(number % self.stride()).expect("few partitions")
    }

    /// Returns the difference between consecutive record numbers within one partition.
    pub(crate) fn stride(&self) -> u64 {
        u64::try_from(self.topic.partitions).expect("positive")
    }
}

/// The topics and writers of a workload, determined by the seed.
#[derive(Debug)]
pub(crate) struct WorkloadPlan {
    pub(crate) topics: Vec<Topic>,
    pub(crate) writers: Vec<WriterSpec>,
}

impl WorkloadPlan {
    /// Generates a random plan. Topics and writers are numbered from `first`.
    pub(crate) fn random(rng: &mut Rng, first: u32, java: bool) -> Self {
        let topics: Vec<Topic> = (0..3)
            .map(|index| Topic {
                number: first + index,
                partitions: i32::try_from(rng.between(1, 6)).expect("few"),
                segment_bytes: *rng.pick(&[1 << 20, 4 << 20, 64 << 20]),
                write_caching: false,
            })
            .collect();
        // Each entry is (topic index, uses Java, idempotent). Two idempotent producers share one
        // topic's partitions.
        let kinds = [
            (0, false, true),
            (1, false, true),
            (1, java, true),
            (1, false, false),
            (2, java, false),
            (2, java, true),
        ];
        let writers = kinds.iter().zip(first..).map(|(kind, id)| {
            let (topic, java, idempotent) = *kind;
            WriterSpec {
                id,
                topic: topics[topic],
                idempotent,
                ordered: !java,
                codec: rng.pick::<&str>(&["none", "none", "lz4", "zstd", "gzip", "snappy"]),
                acks: "all",
                java,
                in_flight_max: *rng.pick(&[1, 20, 100, 400]),
            }
        });
        let writers = writers.collect();
        Self { topics, writers }
    }

    /// Enables `write.caching` on one topic and sets acks=1 for non-idempotent librdkafka writers.
    /// Such writes survive kill -9 but not a power cut.
    pub(crate) fn with_relaxed_durability(mut self) -> Self {
        let plain = |writer: &&mut WriterSpec| !writer.java && !writer.idempotent;
        for writer in self.writers.iter_mut().filter(plain) {
            writer.acks = "1";
        }
        if let Some(topic) = self.topics.last_mut() {
            topic.write_caching = true;
        }
        self
    }
}

/// A running workload.
pub(crate) struct Workload {
    pub(crate) plan: Arc<WorkloadPlan>,
    pub(crate) ledger: Arc<Ledger>,
    checker: Checker,
    writers: Vec<Writer>,
    reader: Reader,
    width_changer: WidthChanger,
}

impl Workload {
    /// Creates the topics and starts the clients, with the writers paused.
    pub(crate) fn begin(
        bootstrap: &str,
        seed: u64,
        plan: WorkloadPlan,
        java: Option<&mut Java>,
    ) -> Result<Self, Failure> {
        let plan = Arc::new(plan);
        let ledger = Arc::new(Ledger::default());
        let admin = Admin::new(bootstrap)?;
        for topic in &plan.topics {
            admin.create(&topic.name(), topic.partitions, &topic.configs())?;
        }
        let natives = plan.writers.iter().filter(|writer| !writer.java);
        let writers = natives
            .map(|spec| Writer::start(bootstrap, seed, *spec, &ledger))
            .collect::<Result<_, _>>()?;
        if let Some(java) = java {
            java.serve(&plan, &ledger)?;
        }
        Ok(Self {
            checker: Checker::new(seed, &plan),
            writers,
            reader: Reader::start(bootstrap, seed, &plan, &ledger)?,
            width_changer: WidthChanger::start(bootstrap, seed, &plan, &ledger)?,
            plan,
            ledger,
        })
    }

    pub(crate) fn pause(&self, java: Option<&mut Java>, paused: bool) -> Result<(), Failure> {
        pause(&self.writers, java, paused)
    }

    /// Checks the records added since the last check and returns their count. The writers are
    /// paused at once if `idle` is set, and otherwise after [`LOAD_DURING_CHECK`] or at the end of
    /// the check.
    pub(crate) fn check(
        &mut self,
        bootstrap: &str,
        mut java: Option<&mut Java>,
        idle: bool,
    ) -> Result<u64, Failure> {
        self.pause(java.as_deref_mut(), idle)?;
        let checker = &mut self.checker;
        let ledger = &self.ledger;
        let (running, ended) = mpsc::channel::<()>();
        std::thread::scope(|scope| {
            let check = scope.spawn(move || {
                let _running = running;
                checker.check(bootstrap, ledger)
            });
            // Returns early when the check drops the sender.
            let _ = ended.recv_timeout(LOAD_DURING_CHECK);
            pause(&self.writers, java, true)?;
            check.join().expect("the checker does not panic")
        })
    }

    /// Stops sending and waits for the responses to all sent records. Returns each writer's record
    /// count.
    fn finish(&mut self, java: Option<&mut Java>) -> Result<Vec<(u32, u64)>, Failure> {
        let mut sent = Vec::new();
        for writer in &self.writers {
            writer.finish();
        }
        let deadline = Instant::now() + FINISH_MAX;
        for writer in self.writers.drain(..) {
            let id = writer.id();
            while !writer.is_done() {
                if Instant::now() > deadline {
                    return fail(format!(
                        "writer {id} received no response for {} of its records within {FINISH_MAX:?}",
                        writer.outstanding()
                    ));
                }
                std::thread::park_timeout(PAUSE);
            }
            sent.push((id, writer.join()));
        }
        if let Some(java) = java {
            sent.extend(java.finish(&self.plan, FINISH_MAX)?);
        }
        Ok(sent)
    }

    /// Stops the clients, checks all records again from offset 0, and deletes the topics if
    /// `delete` is set.
    pub(crate) fn end(
        mut self,
        bootstrap: &str,
        java: Option<&mut Java>,
        delete: bool,
    ) -> Result<u64, Failure> {
        let sent = self.finish(java)?;
        self.reader.stop();
        drop(self.width_changer);
        let checked = self.checker.check_all(bootstrap, &self.ledger, &sent)?;
        let admin = Admin::new(bootstrap)?;
        for topic in self.plan.topics.iter().filter(|_| delete) {
            admin.delete(&topic.name())?;
        }
        Ok(checked)
    }
}

fn pause(writers: &[Writer], java: Option<&mut Java>, paused: bool) -> Result<(), Failure> {
    for writer in writers {
        writer.pause(paused);
    }
    java.map_or(Ok(()), |java| java.pause(paused))
}
