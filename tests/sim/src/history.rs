//! Histories: sequences of client commands and faults, generated from a seed before the run. Steps
//! are self-contained, so a history can be shrunk by removing steps.

use crate::bucket::BucketFault;
use crate::choices::Rng;
use crate::corruption::{self, Corruption, CorruptionTarget};
use crate::disk_faults::{Failing, Operation, Slowed};
use crate::groups::{self, GroupStep};
use crate::keyed::{self, ProduceKeyed, ReadKeyed};
use crate::moves::{self, PlacementChange};
use crate::transactions::{self, Transact};
use crate::{Options, tiering};

/// The number of topic names used by the basic workload.
pub(crate) const TOPICS: u8 = 4;
/// The index of the compacted topic, which has its own clients and its own property check.
pub(crate) const KEYED: u8 = TOPICS;
/// The number of producers. The first half are idempotent.
pub(crate) const PRODUCERS: u8 = 4;
/// The number of consumers.
pub(crate) const CONSUMERS: u8 = 3;
/// The index of the admin client, which creates, deletes and alters topics and lists offsets.
pub(crate) const ADMIN: u8 = PRODUCERS + CONSUMERS;
/// The total number of clients.
pub(crate) const CLIENTS: u8 = ADMIN + 1;

/// A history that can be run, shrunk and printed.
#[derive(Clone, Debug)]
pub struct History {
    /// The seed for the simulator's own randomness: scheduling, disk behaviour and data lost in a
    /// power loss.
    pub seed: u64,
    /// The number of shards at the first startup.
    pub shards: u16,
    /// The steps, in order.
    pub steps: Vec<Step>,
}

/// One action and the simulated time that passes after it.
#[derive(Clone, Debug)]
pub struct Step {
    /// The action to perform.
    pub what: Action,
    /// The microseconds to run before the next step.
    pub then_us: u32,
}

/// The action of a step.
#[derive(Clone, Debug)]
pub enum Action {
    /// Queues a command for the client with this index.
    Client(u8, Command),
    /// The wall clock jumps.
    ClockJumps {
        /// The size of the jump, in seconds.
        seconds: i32,
    },
    /// Disk operations are delayed.
    Slow(Slowed),
    /// Disk operations fail.
    Fails(Failing),
    /// The disk becomes almost full.
    DiskFills {
        /// The remaining free space, in KiB.
        left_kib: u32,
    },
    /// The disk's space limit is removed.
    DiskFreed,
    /// The object store becomes faulty.
    BucketFails(BucketFault),
    /// The object store's faults end.
    BucketHeals,
    /// An idempotent producer loses its connection and reconnects to the next shard while its
    /// requests are still in flight.
    Reconnects(u8),
    /// A topic gets a new placement, so its partitions move to other shards.
    Places(PlacementChange),
    /// The broker process exits and restarts.
    Ends(Restart),
}

/// A client command.
#[derive(Clone, Debug)]
pub enum Command {
    /// Produces one batch to each of several partitions.
    Produce(Produce),
    /// Makes an idempotent producer resend the batches in the broker's deduplication window,
    /// whether acknowledged or not.
    SendAgain,
    /// Requests a producer ID.
    RequestProducerId,
    /// Makes an idempotent producer skip a sequence number.
    LeaveGap {
        /// The topic index.
        topic: u8,
        /// The partition, modulo the partition count.
        partition: u8,
    },
    /// Fetches records.
    Fetch(Fetch),
    /// Creates a topic, unless the name is in use.
    Create {
        /// The topic index.
        topic: u8,
        /// The partition count.
        partitions: u8,
        /// The topic's configuration overrides.
        configs: Vec<(&'static str, &'static str)>,
    },
    /// Deletes a topic.
    Delete {
        /// The topic index.
        topic: u8,
    },
    /// Adds a partition.
    Grow {
        /// The topic index.
        topic: u8,
    },
    /// Sets a topic configuration value.
    Configure {
        /// The topic index.
        topic: u8,
        /// The configuration key.
        name: &'static str,
        /// The new value.
        value: &'static str,
    },
    /// Deletes records.
    DeleteRecords {
        /// The topic index.
        topic: u8,
        /// The partition, modulo the partition count.
        partition: u8,
        /// The new log start offset, as a fraction (`upto` / 256) of the known offset range.
        upto: u8,
    },
    /// Looks up an offset by timestamp.
    ListOffsets {
        /// The topic index.
        topic: u8,
        /// The partition, modulo the partition count.
        partition: u8,
    },
    /// Produces to the compacted topic.
    ProduceKeyed(ProduceKeyed),
    /// Reads the compacted topic.
    ReadKeyed(ReadKeyed),
    /// Performs a group member action.
    Group(GroupStep),
    /// Performs a transaction action.
    Transact(Transact),
}

/// The parameters of a produce command.
#[derive(Clone, Debug)]
pub struct Produce {
    /// The topic index.
    pub topic: u8,
    /// The first partition, modulo the partition count.
    pub partition: u8,
    /// The number of partitions to produce to.
    pub partitions: u8,
    /// The number of records per batch.
    pub records: u8,
    /// The size of each value.
    pub bytes: u16,
    /// The request's `acks`. Idempotent producers always use -1.
    pub acks: i16,
    /// The offset of the record timestamps from the current time, in seconds.
    pub time_s: i16,
}

/// The parameters of a fetch from one topic.
#[derive(Clone, Debug)]
pub struct Fetch {
    /// The topic index.
    pub topic: u8,
    /// The first partition, modulo the partition count.
    pub partition: u8,
    /// The number of partitions to fetch.
    pub partitions: u8,
    /// The position to fetch from.
    pub from: From,
    /// The request's `max_bytes`.
    pub bytes_max: i32,
    /// The request's `max_wait_ms`.
    pub wait_ms: u32,
    /// The time that the consumer takes to read the response.
    pub takes_ms: u32,
    /// Whether to use `read_committed` isolation.
    pub committed: bool,
    /// Whether to remove a partition from the fetch session, if there is one.
    pub forgets: bool,
}

/// The start position of a fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum From {
    /// The consumer's current position.
    Next,
    /// The log start offset.
    Start,
    /// An earlier offset, as a fraction (value / 256) of the consumer's current position.
    Before(u8),
}

/// The way in which the broker process is terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// A graceful shutdown.
    Stop,
    /// SIGKILL.
    Kill,
    /// A power loss.
    PowerCut,
}

/// The point at which the process is terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashPoint {
    /// Immediately.
    Now,
    /// When the nth mutating disk operation from now is submitted.
    Submitted(u16),
    /// When the nth mutating disk operation from now has completed, before the broker sees the
    /// result.
    Completed(u16),
}

/// A process termination and the following startup.
#[derive(Clone, Debug)]
pub struct Restart {
    /// The type of termination.
    pub end: End,
    /// The point of termination.
    pub moment: CrashPoint,
    /// The number of shards after the restart.
    pub shards: u16,
    /// Further crashes during the following recoveries.
    pub again: Vec<(End, CrashPoint)>,
    /// The corruption to inject while the broker is down. If set, the broker is terminated while
    /// idle, unless the corruption targets the last WAL batches.
    pub corruption: Option<Corruption>,
}

/// The limit on the sum of all forward clock jumps. It is below the one-day producer ID expiration,
/// after which the broker may append a duplicate batch.
const JUMPS_MAX_S: i32 = 20 * 3600;

/// Configurations that topics are created with.
const TOPIC_KINDS: [&[(&str, &str)]; 8] = [
    &[],
    &[("segment.ms", "20")],
    &[("write.caching", "true"), ("flush.ms", "5")],
    &[("write.caching", "true"), ("flush.ms", "60")],
    &[("compression.type", "lz4")],
    &[
        ("message.timestamp.type", "LogAppendTime"),
        ("segment.ms", "50"),
    ],
    &[("retention.ms", "120000"), ("segment.ms", "10")],
    &[("retention.bytes", "6000"), ("segment.ms", "10")],
];

/// Configuration changes applied to existing topics.
const CHANGES: [(&str, &str); 8] = [
    ("write.caching", "true"),
    ("write.caching", "false"),
    ("flush.ms", "20"),
    ("segment.ms", "15"),
    ("segment.ms", "604800000"),
    ("retention.ms", "600000"),
    ("retention.ms", "604800000"),
    ("flush.bytes", "2000"),
];

impl History {
    /// Generates the history for `seed`.
    pub fn of_seed(seed: u64, options: &Options) -> History {
        let mut choices = Rng::new(seed);
        let shards = choices.u16(2, 3);
        let mut draw = StepGenerator {
            steady: choices.one_in(3),
            disk_faults: choices.one_in(2),
            choices,
            jumps_left_s: JUMPS_MAX_S,
            corrupt_one_in: options.corrupt_one_in,
        };
        let mut steps = Vec::new();
        for topic in 0..u8::try_from(draw.choices.between(2, 3)).expect("value fits") {
            let what = Action::Client(ADMIN, draw.create(topic));
            steps.push(Step { what, then_us: 300 });
        }
        let ends = draw.choices.between(2, 4);
        for _ in 0..ends {
            for _ in 0..draw.choices.between(60, 85) {
                steps.push(draw.step());
            }
            steps.extend(draw.ending());
            if draw.choices.one_in(3) {
                for _ in 0..draw.choices.below(12) {
                    steps.push(draw.step());
                }
                steps.extend(draw.ending());
            }
        }
        for _ in 0..draw.choices.between(8, 20) {
            steps.push(draw.step());
        }
        keyed::interleave(seed, &mut steps);
        groups::interleave(seed, &mut steps);
        transactions::interleave(seed, &mut steps);
        corruption::interleave(seed, &mut steps);
        if options.features.is_tiered {
            tiering::interleave(seed, &mut steps);
        }
        moves::interleave(seed, &mut steps);
        History {
            seed,
            shards,
            steps,
        }
    }

    /// Returns whether the history has steps that `property` checks. Not every history has groups,
    /// a compacted topic or transactions.
    pub fn exercises(&self, property: &str) -> bool {
        self.commands().any(|command| match property {
            "transactions" => matches!(command, Command::Transact(_)),
            "compacted" => matches!(command, Command::ProduceKeyed(_)),
            _ => matches!(command, Command::Group(_)) || !property.starts_with("group_"),
        })
    }

    fn commands(&self) -> impl Iterator<Item = &Command> {
        self.steps.iter().filter_map(|step| match &step.what {
            Action::Client(_, command) => Some(command),
            _ => None,
        })
    }
}

struct StepGenerator {
    choices: Rng,
    /// Whether the disk is never delayed, so that latency can be checked.
    steady: bool,
    /// Whether to inject disk errors and full disks.
    disk_faults: bool,
    /// The remaining budget for forward clock jumps.
    jumps_left_s: i32,
    corrupt_one_in: u64,
}

impl StepGenerator {
    fn step(&mut self) -> Step {
        let what = self.what();
        let then_us = match self.choices.below(12) {
            0..6 => 0,
            6..9 => self.choices.between(1, 300),
            9..11 => self.choices.between(100, 2_000),
            _ => self.choices.between(1_000, 30_000),
        };
        let then_us = u32::try_from(then_us).expect("value fits");
        Step { what, then_us }
    }

    fn what(&mut self) -> Action {
        match self.choices.below(1000) {
            0..480 => self.produce(),
            480..790 => self.fetch(),
            790..950 => Action::Client(ADMIN, self.admin()),
            950..960 => {
                let seconds =
                    i32::try_from(self.choices.below(7 * 3600)).expect("value fits") - 3600;
                let seconds = seconds.min(self.jumps_left_s);
                self.jumps_left_s -= seconds.max(0);
                Action::ClockJumps { seconds }
            }
            960..980 if !self.steady => Action::Slow(Slowed {
                operation: self.operation(),
                times: 1 + self.choices.u8(8),
                ms: u32::from(self.choices.u16(1, 40)),
            }),
            980..984 if !self.steady => Action::Slow(Slowed {
                operation: self.operation(),
                times: 1 + self.choices.u8(3),
                ms: u32::from(self.choices.u16(500, 3000)),
            }),
            984..988 if self.disk_faults => self.failing(),
            988..992 if self.disk_faults => Action::DiskFills {
                left_kib: u32::from(self.choices.u16(0, 1024)),
            },
            992..997 => Action::Reconnects(self.choices.u8(PRODUCERS / 2)),
            _ => Action::DiskFreed,
        }
    }

    /// Generates an injected disk error. The broker retries reads, so a read error may be injected
    /// several times in a row.
    fn failing(&mut self) -> Action {
        let operation = self.choices.pick(&[
            Operation::Read,
            Operation::Read,
            Operation::Write,
            Operation::Write,
            Operation::Sync,
            Operation::Sync,
            Operation::SyncDir,
            Operation::Open,
            Operation::Truncate,
            Operation::Preallocate,
            Operation::Rename,
            Operation::RemoveFile,
        ]);
        Action::Fails(Failing {
            operation,
            skip: self.choices.u8(12),
            times: match operation {
                Operation::Read => 1 + self.choices.u8(2),
                _ => 1,
            },
            full: operation == Operation::Write && self.choices.one_in(2),
        })
    }

    fn operation(&mut self) -> Operation {
        self.choices
            .pick(&[Operation::Read, Operation::Write, Operation::Sync])
    }

    fn topic(&mut self) -> u8 {
        // Favour the low topic indexes.
        self.choices.u8(TOPICS).min(self.choices.u8(TOPICS))
    }

    fn produce(&mut self) -> Action {
        let client = self.choices.u8(PRODUCERS);
        let topic = self.topic();
        let partition = self.choices.u8(3);
        let command = match self.choices.below(40) {
            0..3 => Command::SendAgain,
            3 => Command::LeaveGap { topic, partition },
            4 => Command::RequestProducerId,
            _ => Command::Produce(Produce {
                topic,
                partition,
                partitions: if self.choices.one_in(4) { 3 } else { 1 },
                records: 1 + self.choices.u8(4),
                bytes: match self.choices.below(30) {
                    0 => self.choices.u16(2_000, 9_000),
                    1..6 => self.choices.u16(200, 2_000),
                    _ => self.choices.u16(8, 200),
                },
                acks: self.choices.pick(&[-1, -1, -1, 1, 1, 0]),
                time_s: match self.choices.below(6) {
                    0 => i16::try_from(self.choices.below(3000)).expect("value fits"),
                    1 => -i16::try_from(self.choices.below(600)).expect("value fits"),
                    _ => 0,
                },
            }),
        };
        Action::Client(client, command)
    }

    fn fetch(&mut self) -> Action {
        let client = PRODUCERS + self.choices.u8(CONSUMERS);
        let from = match self.choices.below(8) {
            0 => From::Start,
            1..3 => From::Before(self.choices.u8(255)),
            _ => From::Next,
        };
        Action::Client(
            client,
            Command::Fetch(Fetch {
                topic: self.topic(),
                partition: self.choices.u8(3),
                partitions: if self.choices.one_in(3) { 3 } else { 1 },
                from,
                bytes_max: self.choices.pick(&[1, 400, 4_000, 1 << 20]),
                wait_ms: self.choices.pick(&[0, 0, 2, 20, 200]),
                takes_ms: self.choices.pick(&[0, 0, 0, 1, 8]),
                committed: self.choices.one_in(2),
                forgets: self.choices.one_in(5),
            }),
        )
    }

    fn create(&mut self, topic: u8) -> Command {
        let configs = if self.choices.one_in(2) {
            TOPIC_KINDS[usize::from(self.choices.u8(2))]
        } else {
            self.choices.pick(&TOPIC_KINDS)
        };
        Command::Create {
            topic,
            partitions: 1 + self.choices.u8(3),
            configs: configs.to_vec(),
        }
    }

    fn admin(&mut self) -> Command {
        let topic = self.topic();
        let partition = self.choices.u8(3);
        match self.choices.below(20) {
            0..6 => self.create(topic),
            6..8 => Command::Delete { topic },
            8 => Command::Grow { topic },
            9..12 => {
                let (name, value) = self.choices.pick(&CHANGES);
                Command::Configure { topic, name, value }
            }
            12..15 => Command::DeleteRecords {
                topic,
                partition,
                upto: self.choices.u8(255),
            },
            _ => Command::ListOffsets { topic, partition },
        }
    }

    /// Generates a restart. Half of the restarts directly follow a metadata or producer ID request,
    /// so that the broker crashes just before or after the response.
    fn ending(&mut self) -> Vec<Step> {
        if self.choices.one_in(2) {
            let moment = self.moment(30);
            return vec![self.end(moment)];
        }
        let topic = self.topic();
        let partition = self.choices.u8(3);
        let what = match self.choices.below(12) {
            0..2 => Action::Client(self.choices.u8(PRODUCERS), Command::RequestProducerId),
            2..4 => Action::Client(ADMIN, self.create(topic)),
            4..6 => Action::Client(ADMIN, Command::Delete { topic }),
            6..8 => Action::Client(ADMIN, Command::Grow { topic }),
            8..10 => {
                let (name, value) = self.choices.pick(&CHANGES);
                Action::Client(ADMIN, Command::Configure { topic, name, value })
            }
            _ => {
                let upto = self.choices.u8(255);
                Action::Client(
                    ADMIN,
                    Command::DeleteRecords {
                        topic,
                        partition,
                        upto,
                    },
                )
            }
        };
        let then_us = u32::try_from(self.choices.below(300)).expect("value fits");
        let moment = self.moment(3);
        vec![Step { what, then_us }, self.end(moment)]
    }

    fn end(&mut self, moment: CrashPoint) -> Step {
        let mut again = Vec::new();
        while again.len() < 3 && self.choices.one_in(3) {
            let end = self.choices.pick(&[End::Kill, End::PowerCut]);
            again.push((end, self.moment(40)));
        }
        let end = self.choices.pick(&[
            End::PowerCut,
            End::PowerCut,
            End::PowerCut,
            End::Kill,
            End::Kill,
            End::Stop,
        ]);
        let moment = if end == End::Stop {
            CrashPoint::Now
        } else {
            moment
        };
        let restart = Restart {
            end,
            moment,
            shards: self.choices.u16(1, 3),
            again,
            corruption: self
                .choices
                .one_in(self.corrupt_one_in)
                .then(|| Corruption {
                    at: self.choices.next(),
                    unreadable: self.choices.one_in(4),
                    target: CorruptionTarget::AnyFile,
                }),
        };
        Step {
            what: Action::Ends(restart),
            then_us: 0,
        }
    }

    fn moment(&mut self, changes: u16) -> CrashPoint {
        match self.choices.below(4) {
            0 => CrashPoint::Now,
            1 | 2 => CrashPoint::Submitted(self.choices.u16(1, changes)),
            _ => CrashPoint::Completed(self.choices.u16(1, changes)),
        }
    }
}
