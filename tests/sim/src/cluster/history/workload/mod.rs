//! The clients of a history. Each repeats one kind of operation, and retries almost at once after
//! an error.

mod admin;
mod consumers;
mod groups;
mod producers;
mod share_groups;
mod tiering;

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::{now, sleep};

use self::admin::Admin;
use self::consumers::{Consumer, LatestOffsetProbe};
use self::groups::{ClassicMember, ConsumerMember, OffsetCommitter};
use self::producers::{IdempotentProducer, PlainProducer, TransactionalProducer};
use self::tiering::{RestartingConsumer, ScratchProducer, TieringAdmin};
use super::ledger::{Ledger, RecordId};
use super::topics::{
    ALL, CACHED, COMPACTED, DISKLESS, PLAIN, TOGGLED, TRANSACTIONAL, TRIMMED, Tp, tiered_configs,
};
use crate::Features;
use crate::choices::Rng;
use crate::cluster::client::RETRY_BACKOFF;
use crate::cluster::{
    CoordinatorKey, Isolation, KafkaClient, Leader, RequestError, ResponseError, SimCluster,
};

/// The time within which a commit must follow a read to show that the coordinator was current. It
/// is too short for a deposed coordinator to be elected again.
const CONFIRMATION_MAX: Duration = Duration::from_millis(25);

type Outcome<T = ()> = Result<T, RequestError>;

/// One kind of client.
trait Workload: 'static {
    /// Performs one operation.
    async fn step(&mut self, context: &mut Context) -> Outcome;
}

/// What every client has: connections, cached metadata, randomness and the ledger.
struct Context {
    client: KafkaClient,
    features: Features,
    rng: Rng,
    ledger: Rc<RefCell<Ledger>>,
    next_record: RecordId,
    leaders: BTreeMap<Tp, Leader>,
    /// The highest leader epoch seen. Older metadata is ignored (KIP-320).
    epochs: BTreeMap<Tp, i32>,
    coordinators: BTreeMap<String, i32>,
}

impl Context {
    fn ledger(&self) -> RefMut<'_, Ledger> {
        self.ledger.borrow_mut()
    }

    async fn leader(&mut self, tp: Tp) -> Outcome<Leader> {
        if let Some(leader) = self.leaders.get(&tp) {
            return Ok(*leader);
        }
        let leader = self.client.find_leader(tp.0, tp.1).await?;
        let highest = self.epochs.entry(tp).or_default();
        if leader.epoch < *highest {
            return Err(RequestError::Code(ResponseError::FencedLeaderEpoch));
        }
        *highest = leader.epoch;
        self.leaders.insert(tp, leader);
        Ok(leader)
    }

    async fn coordinator(&mut self, key: CoordinatorKey<'_>) -> Outcome<i32> {
        let (CoordinatorKey::Group(id) | CoordinatorKey::Transaction(id)) = key;
        if let Some(node) = self.coordinators.get(id) {
            return Ok(*node);
        }
        let node = self.client.find_coordinator(key).await?;
        self.coordinators.insert(id.to_owned(), node);
        Ok(node)
    }

    /// Drops the cached metadata after an error, and pauses briefly.
    async fn back_off(&mut self) {
        self.leaders.clear();
        self.coordinators.clear();
        sleep(RETRY_BACKOFF).await;
    }

    /// Reads a group's offset for `PLAIN`. As in Kafka, a deposed coordinator may respond with a
    /// stale offset, so the result is `None` unless the same coordinator commits another offset
    /// just afterwards.
    async fn read_current_offset(&mut self, group: &str) -> Outcome<Option<i64>> {
        let node = self.coordinator(CoordinatorKey::Group(group)).await?;
        let start = now();
        let offset = self.client.fetch_offset(node, group, PLAIN).await?;
        self.client
            .commit_offset(node, group, ("", -1), TRIMMED, 0)
            .await?;
        Ok((now() - start < CONFIRMATION_MAX).then_some(offset))
    }
}

async fn drive(name: String, mut workload: impl Workload, mut context: Context) {
    loop {
        let is_last = context.ledger().is_ending;
        match Box::pin(workload.step(&mut context)).await {
            Ok(()) => {
                context.ledger().operations += 1;
                if is_last {
                    break;
                }
                let pause_ms = context.rng.pick(&[0, 5, 20, 50, 200]);
                sleep(Duration::from_millis(pause_ms)).await;
            }
            Err(error) => {
                tracing::debug!(client = name, ?error, "operation failed");
                context.ledger().running.insert(name.clone(), Some(error));
                context.back_off().await;
            }
        }
    }
    context.ledger().running.remove(&name);
}

struct Spawner<'a> {
    cluster: &'a mut SimCluster,
    rng: &'a mut Rng,
    ledger: &'a Rc<RefCell<Ledger>>,
    features: Features,
    count: u32,
}

impl Spawner<'_> {
    fn spawn(&mut self, kind: &str, workload: impl Workload) {
        let name = format!("{} ({kind})", self.count);
        let mut context = Context {
            client: self.cluster.client(),
            features: self.features,
            rng: Rng::new(self.rng.next()),
            ledger: Rc::clone(self.ledger),
            next_record: RecordId {
                writer: self.count,
                number: 0,
            },
            leaders: BTreeMap::new(),
            epochs: BTreeMap::new(),
            coordinators: BTreeMap::new(),
        };
        context.client.timeout = Duration::from_millis(self.rng.pick(&[400, 1_000, 3_000]));
        self.count += 1;
        self.ledger.borrow_mut().running.insert(name.clone(), None);
        self.cluster
            .sim
            .spawn("workload", drive(name, workload, context));
    }
}

/// Starts all clients.
pub(super) fn spawn_all(
    cluster: &mut SimCluster,
    rng: &mut Rng,
    ledger: &Rc<RefCell<Ledger>>,
    features: Features,
) {
    share_groups::configure(cluster);
    let mut scratch_configs = tiered_configs(cluster, rng);
    scratch_configs.extend(features.is_diskless.then_some(DISKLESS));
    let admin = Admin::new(cluster.node_ids().collect(), scratch_configs);
    let mut clients = Spawner {
        cluster,
        rng,
        ledger,
        features,
        count: 0,
    };
    for (tp, acks) in [
        (PLAIN, -1),
        (PLAIN, 1),
        (TRIMMED, -1),
        (TRIMMED, 1),
        (CACHED, -1),
    ] {
        clients.spawn(
            &format!("acks={acks} producer of {tp:?}"),
            PlainProducer { tp, acks },
        );
    }
    for tp in [PLAIN, TRANSACTIONAL[0], COMPACTED] {
        clients.spawn(
            &format!("idempotent producer of {tp:?}"),
            IdempotentProducer::new(tp),
        );
    }
    for version in [1, 2] {
        clients.spawn(
            &format!("transaction version {version}"),
            TransactionalProducer::new(version),
        );
    }
    let uncommitted = ALL.map(|tp| (tp, Isolation::ReadUncommitted)).into_iter();
    for (tp, isolation) in uncommitted.chain(TRANSACTIONAL.map(|tp| (tp, Isolation::ReadCommitted)))
    {
        let consumer = Consumer::new(tp, isolation, &mut ledger.borrow_mut());
        clients.spawn(&format!("{isolation:?} consumer of {tp:?}"), consumer);
    }
    for (tp, isolation) in [
        (PLAIN, Isolation::ReadUncommitted),
        (TRANSACTIONAL[1], Isolation::ReadCommitted),
    ] {
        clients.spawn(
            &format!("ListOffsets of {tp:?}"),
            LatestOffsetProbe {
                tp,
                isolation,
                latest: 0,
            },
        );
    }
    clients.spawn("offset committer", OffsetCommitter);
    for _ in 0..2 {
        clients.spawn("classic member", ClassicMember::default());
        clients.spawn("consumer group member", ConsumerMember::default());
    }
    share_groups::spawn(&mut clients);
    clients.spawn("admin", admin);
    if clients.cluster.bucket.is_some() {
        spawn_tiering_clients(&mut clients);
    }
}

fn spawn_tiering_clients(clients: &mut Spawner<'_>) {
    for (tp, isolation) in [
        (PLAIN, Isolation::ReadUncommitted),
        (TRANSACTIONAL[0], Isolation::ReadCommitted),
    ] {
        let consumer = RestartingConsumer {
            tp,
            isolation,
            consumer: None,
        };
        clients.spawn(&format!("restarting consumer of {tp:?}"), consumer);
    }
    clients.spawn(
        "toggled topic producer",
        PlainProducer {
            tp: TOGGLED,
            acks: -1,
        },
    );
    clients.spawn("scratch topic producer", ScratchProducer);
    clients.spawn("tiering admin", TieringAdmin);
}
