//! The test fixture: a source cluster, the destination that mirrors it, and a client of the
//! destination.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{
    Address, Client, Config, ConfigChange, Consumer, Error, OffsetLookup, OffsetQuery,
};
use tailwater_client_shards::OnShard;
use tailwater_metadata::link::{ACTION_CONFIG, LinkStatus, TopicStatus};
use tailwater_server::{ListenerConfig, PollMode, ServerConfig, ServerContext};
use tailwater_shards::sim::{Process, Simulation};
use tailwater_shards::spawn;
use uuid::Uuid;

use crate::model::Partition;
use crate::source::{FIRST_PORT, Shared, Source, TOPIC, listen};

const PORT: u16 = 9092;
const LINK: &str = "link";

/// The time within which the destination must catch up with an idle source cluster, even at its
/// maximum retry backoff.
const CATCH_UP_SECONDS: u32 = 40;

pub struct Fixture {
    pub sim: Simulation,
    pub source: Shared,
    /// The configuration for the next startup.
    pub config: ServerConfig,
    /// The name of the mirror.
    pub mirror: &'static str,
    process: Option<Process>,
}

fn at(port: u16) -> Config {
    Config {
        timeout: Duration::from_secs(1),
        ..Config::new(vec![Address {
            host: "127.0.0.1".to_owned(),
            port,
        }])
    }
}

pub async fn connect() -> Result<Client<OnShard>, Error> {
    Client::connect(OnShard, at(PORT)).await
}

fn config() -> ServerConfig {
    ServerConfig {
        listeners: vec![ListenerConfig::plaintext(SocketAddr::from((
            [127, 0, 0, 1],
            PORT,
        )))],
        security: Default::default(),
        data_dir: "/data".into(),
        wal_dir: None,
        remote: None,
        staging_dir: None,
        wal_bytes: 16 << 20,
        wal_batch_bytes_max: 64 << 10,
        wal_in_flight_max: 2,
        wal_bypass_bytes_min: 5 << 10,
        disk_reserve_bytes: 1 << 20,
        in_memory_bytes: None,
        encryption: None,
        node_id: 1,
        cpus: vec![0, 1],
        is_pinned: true,
        poll: PollMode::Park,
        napi_busy_poll_us: None,
        engine: None,
        latency_target: None,
        disk_limits: Default::default(),
        log_shards: tailwater_server::LogShards::All,
        memory_bytes: 128 << 20,
        limits: Default::default(),
        series_limits: Default::default(),
        process: Default::default(),
        broker: Default::default(),
        link_secrets: None,
        cluster: None,
    }
}

impl Fixture {
    /// Creates a source cluster with two empty partitions, and starts a destination without a link.
    pub fn new(seed: u64) -> Self {
        let source = Source {
            cluster: "first",
            topic_id: Uuid::from_u128(1),
            partitions: vec![Partition::default(); 2],
            ..Source::default()
        };
        let mut sim = Simulation::new(seed);
        let source = Shared::new(source.into());
        for node in 0..2 {
            let listening = listen(Rc::clone(&source), node);
            sim.run(async { spawn("source", listening).detach() });
        }
        let mut this = Self {
            sim,
            source,
            config: config(),
            mirror: TOPIC,
            process: None,
        };
        this.restart();
        this.wait(1);
        this
    }

    /// Creates the link, with `configs` on top of the usual ones.
    pub fn link(&mut self, configs: &[(&str, &str)]) {
        let source = format!("127.0.0.1:{FIRST_PORT}");
        let usual = [
            ("bootstrap.servers", &*source),
            ("topics", TOPIC),
            ("groups", ""),
            ("refresh.ms", "1000"),
        ];
        self.alter_link(&[&usual, configs].concat()).unwrap();
    }

    pub fn alter_link(&mut self, configs: &[(&str, &str)]) -> Result<(), Error> {
        let changes = Vec::from_iter(
            configs
                .iter()
                .map(|(key, value)| ConfigChange::Set((*key).to_owned(), (*value).to_owned())),
        );
        self.sim
            .run(async move { connect().await?.alter_link(LINK, &changes, false).await })
    }

    pub fn is_running(&self) -> bool {
        self.process
            .is_some_and(|process| self.sim.is_running(process))
    }

    /// Starts the mirror, killing it first if it is running.
    pub fn restart(&mut self) {
        if let Some(process) = self.process.filter(|_| self.is_running()) {
            self.sim.kill(process);
        }
        let (program, _) = ServerContext::new(self.config.clone()).unwrap();
        self.process = Some(self.sim.boot(self.config.cpus.len() as u16, move |me| {
            Arc::clone(&program).run(me)
        }));
    }

    pub fn wait(&mut self, seconds: u64) {
        self.sim.run_for(Duration::from_secs(seconds));
    }

    /// Modifies the source cluster inside the simulation, so that `change` can use the simulated
    /// clock and randomness.
    pub fn change(&mut self, change: impl FnOnce(&mut Source) + 'static) {
        let source = Rc::clone(&self.source);
        self.sim
            .run(async move { change(&mut source.borrow_mut()) });
    }

    pub fn status(&mut self) -> TopicStatus {
        let json = self
            .sim
            .run(async { connect().await?.link_status(LINK).await });
        let mut status: LinkStatus = serde_json::from_str(&json.unwrap()).unwrap();
        status.topics.pop().unwrap()
    }

    pub fn promote(&mut self) -> Result<(), Error> {
        self.alter_link(&[(ACTION_CONFIG, &format!(r#"{{"promote": ["{TOPIC}"]}}"#))])
    }

    /// Waits until the destination and the source cluster look the same to any consumer.
    pub fn catch_up(&mut self) -> Result<(), String> {
        let mut outcome = Ok(());
        for _ in 0..CATCH_UP_SECONDS {
            self.wait(1);
            let partitions = self.source.borrow().partitions.clone();
            outcome = self
                .sim
                .run(compare(self.mirror, partitions))
                .map_err(|error| error.to_string());
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }
}

async fn compare(
    mirror: &str,
    partitions: Vec<Partition>,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut client = connect().await?;
    let topic = client.topic(mirror).await?;
    let bounds = client.bounds(&topic).await?;
    let latest = bounds
        .keys()
        .map(|index| OffsetLookup::new(mirror.into(), *index, OffsetQuery::Latest));
    let stable_ends = client.offsets_or_end(&Vec::from_iter(latest)).await?;
    let found: Vec<_> = topic
        .partitions
        .iter()
        .zip(stable_ends)
        .map(|(of, stable_end)| (of.leader_epoch, (bounds[&of.index].start, stable_end)))
        .collect();
    let wanted: Vec<_> = partitions
        .iter()
        .map(|of| (of.epoch(), (of.start, of.last_stable_offset())))
        .collect();
    if found != wanted {
        return Err(format!("leader epochs, log start offsets and last stable offsets are {found:?}, expected {wanted:?}").into());
    }
    for (index, of) in (0..).zip(&partitions) {
        let mut left = of.from(of.start);
        while let Some((first, _)) = left.first() {
            let bytes = client
                .batches(mirror, index, first.base_offset.max(of.start))
                .await?;
            let count = tailwater_record::batches(&bytes)
                .count()
                .clamp(1, left.len());
            let wanted: Vec<&[u8]> = left[..count].iter().map(|(_, bytes)| &bytes[..]).collect();
            if bytes != wanted.concat() {
                return Err(format!(
                    "partition {index} differs from the source from offset {}",
                    first.base_offset
                )
                .into());
            }
            left = &left[count..];
        }
        if committed_in(mirror, index, of.start).await? != of.committed() {
            return Err(format!(
                "partition {index} has different committed records than the source"
            )
            .into());
        }
    }
    Ok(())
}

/// Returns the offsets of the mirror's committed records.
pub async fn committed(index: i32, from: i64) -> Result<Vec<i64>, Error> {
    committed_in(TOPIC, index, from).await
}

async fn committed_in(topic: &str, index: i32, from: i64) -> Result<Vec<i64>, Error> {
    let mut consumer = Consumer::new(connect().await?);
    let mut offsets = Vec::new();
    consumer.assign(&topic.into(), index, from);
    while let Some(fetched) = consumer.poll(Duration::ZERO).await?.pop() {
        offsets.extend(fetched.records.iter().map(|record| record.offset));
    }
    Ok(offsets)
}
