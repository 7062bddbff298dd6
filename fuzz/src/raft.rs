//! The harness for the Raft targets: one member in a simulation. The seeds are recorded from a
//! quorum of three.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use tailwater_raft::{
    BoxError, Link, Member, RaftConfig, RaftError, RaftNode, StateMachine, Transport,
};
use tailwater_shards::sim::Simulation;
use tailwater_shards::{BLOCK_BYTES, sleep, timeout};

use crate::directory::{self, DATA, Files};
use crate::memory::bounded;
use crate::parts;

type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

const CONFIG: RaftConfig = RaftConfig {
    heartbeat_interval: Duration::from_millis(50),
    election_timeout: Duration::from_millis(150),
    entries_per_snapshot: 4,
};
/// The node ID of the member under test. It starts first, so its directory ID is the same in every
/// simulation.
const NODE: i32 = 1;
/// The peak memory allowed for a run, including the simulated disk.
const BYTES_MAX: usize = 64 << 20;
const MESSAGES_MAX: usize = 48;
/// Long enough for an election to start.
const PAUSE: Duration = Duration::from_millis(400);

/// The first byte of a part that is a request to the member.
const REQUEST: u8 = 0;
/// The first byte of a part that is the response to the member's next request. Any other byte is a
/// pause.
const RESPONSE: u8 = 1;

const HEADER_BLOCKS: usize = 4;
/// The size of the last fields of the log's header: the end of the frames and their checksum.
const HEADER_TRAILER_BYTES: usize = 12;

/// A state that is the last entry.
#[derive(Default)]
struct LastEntry(RefCell<Bytes>);

impl StateMachine for LastEntry {
    fn apply(&self, entry: Bytes) {
        self.0.replace(entry);
    }

    fn snapshot(&self) -> LocalFuture<'static, Bytes> {
        Box::pin(std::future::ready(self.0.borrow().clone()))
    }

    fn restore(&self, snapshot: Bytes) -> LocalFuture<'_, Result<(), BoxError>> {
        self.apply(snapshot);
        Box::pin(std::future::ready(Ok(())))
    }
}

#[derive(Default)]
struct Network {
    members: RefCell<BTreeMap<i32, RaftNode>>,
    /// The responses to requests for members that are not running.
    responses: RefCell<VecDeque<Bytes>>,
    /// The messages that [`NODE`] has received, as the parts of an input.
    received: RefCell<Vec<Vec<u8>>>,
}

#[derive(Clone)]
struct Route {
    network: Rc<Network>,
    from: i32,
    to: i32,
}

impl Transport for Route {
    fn link(&self, to: &Member) -> Box<dyn Link> {
        let to = to.id.node_id;
        Box::new(Route { to, ..self.clone() })
    }
}

impl Link for Route {
    fn call(&mut self, request: Bytes, _: Duration) -> LocalFuture<'_, Result<Bytes, BoxError>> {
        Box::pin(async move {
            let network = &self.network;
            let record = |kind, message: &[u8]| {
                network
                    .received
                    .borrow_mut()
                    .push([&[kind], message].concat());
            };
            sleep(Duration::from_millis(1)).await;
            let Some(member) = network.members.borrow().get(&self.to).cloned() else {
                let response = network.responses.borrow_mut().pop_front();
                return response.ok_or_else(|| "no response".into());
            };
            if self.to == NODE {
                record(REQUEST, &request);
            }
            let response = member.handle(request).await?;
            if self.from == NODE {
                record(RESPONSE, &response);
            }
            Ok(response)
        })
    }
}

fn dir_of(node_id: i32) -> PathBuf {
    match node_id {
        NODE => DATA.into(),
        _ => format!("/node{node_id}").into(),
    }
}

async fn open(node_id: i32, network: &Rc<Network>) -> Result<RaftNode, RaftError> {
    let route = Route {
        network: Rc::clone(network),
        from: node_id,
        to: node_id,
    };
    let state = Rc::<LastEntry>::default();
    RaftNode::open(&dir_of(node_id), node_id, CONFIG, state, Rc::new(route)).await
}

/// Delivers the input's parts to a new member, and restarts it.
pub fn run_messages(input: &[u8]) {
    let parts = parts::split(input).into_iter().take(MESSAGES_MAX);
    let parts: Vec<Bytes> = parts.map(Bytes::copy_from_slice).collect();
    let deliver = async move {
        let network = Rc::default();
        let node = open(NODE, &network).await.expect("no disk faults set");
        for part in parts {
            match part.first() {
                Some(&REQUEST) => {
                    let _ = timeout(PAUSE, node.handle(part.slice(1..))).await;
                }
                Some(&RESPONSE) => network.responses.borrow_mut().push_back(part.slice(1..)),
                _ => sleep(PAUSE).await,
            }
        }
        let failure = timeout(PAUSE, Box::pin(node.failed())).await;
        assert!(failure.is_err(), "the member stopped: {failure:?}");
        node.shutdown().await;
        let restarted = open(NODE, &network).await;
        restarted.expect("its own files are valid").shutdown().await;
    };
    bounded("a member", BYTES_MAX, || Simulation::new(1).run(deliver));
}

/// Starts a member from files. The input's parts are the payloads of their frames: the log's header
/// without its last fields, the snapshot's header (empty if there is no snapshot), the snapshot's
/// state, and the log's records.
pub fn run_files(input: &[u8]) {
    let parts = parts::split(input);
    let [header, snapshot_header, state, records @ ..] = &parts[..] else {
        return;
    };
    let records = &records[..records.len().min(MESSAGES_MAX)];
    let frames: Vec<u8> = records.iter().flat_map(|record| frame(record)).collect();
    let end = (HEADER_BLOCKS * BLOCK_BYTES + frames.len()) as u64;
    let sum = records.iter().fold(0, |sum, record| checksum(sum, record));
    let header = frame(&[header, &end.to_le_bytes()[..], &sum.to_le_bytes()].concat());
    let log = [header.repeat(HEADER_BLOCKS), frames].concat();
    let mut files = Files::from([("log".into(), log.into())]);
    if !snapshot_header.is_empty() {
        let snapshot = [frame(snapshot_header), frame(state)].concat();
        files.insert("snapshot".into(), snapshot.into());
    }
    let start = async move {
        directory::write(files).await;
        if let Ok(node) = open(NODE, &Rc::default()).await {
            sleep(PAUSE).await;
            node.shutdown().await;
        }
    };
    bounded("a member", BYTES_MAX, || Simulation::new(1).run(start));
}

fn checksum(prefix: u32, payload: &[u8]) -> u32 {
    let bytes = [&prefix.to_le_bytes(), payload].concat();
    crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, &bytes) as u32
}

/// Encodes a frame of a member's files.
fn frame(payload: &[u8]) -> Vec<u8> {
    let length = payload.len() as u32;
    let header = [length, checksum(length, payload)].map(u32::to_le_bytes);
    let mut frame = [header.as_flattened(), payload].concat();
    frame.resize(frame.len().next_multiple_of(BLOCK_BYTES), 0);
    frame
}

/// Returns the payloads of a file's frames.
fn payloads(mut file: &[u8]) -> Vec<&[u8]> {
    let mut payloads = Vec::new();
    while let Some((length, _)) = file.split_first_chunk()
        && *length != [0; 4]
    {
        let payload = &file[8..][..u32::from_le_bytes(*length) as usize];
        let encoded = frame(payload);
        file = file
            .strip_prefix(&encoded[..])
            .expect("the harness has the current file format");
        payloads.push(payload);
    }
    payloads
}

/// The seed inputs of the two targets.
#[derive(Default)]
pub struct Seeds {
    /// For [`run_messages`].
    pub messages: Vec<Vec<u8>>,
    /// For [`run_files`].
    pub files: Vec<Vec<u8>>,
}

/// Records what the member receives and stores as a follower, as a late learner that needs a
/// snapshot, and as the leader.
pub fn record() -> Seeds {
    let mut seeds = Seeds::default();
    for (voters, entries) in [
        (vec![2, 1, 3], 0),
        (vec![2, 1], 9),
        (vec![2], 40),
        (vec![1, 2], 1),
    ] {
        let mut simulation = Simulation::new(1);
        let mut received = simulation.run(run_quorum(voters, entries));
        received.dedup();
        received.truncate(MESSAGES_MAX);
        seeds.messages.push(parts::join(received));

        let read = |name| simulation.read_file(&Path::new(DATA).join(name));
        let log = read("log").expect("a member has a log");
        let snapshot = read("snapshot").unwrap_or_default();
        let log = payloads(&log);
        let mut snapshot = payloads(&snapshot);
        snapshot.resize(2, &[]);
        let header = &log[0][..log[0].len() - HEADER_TRAILER_BYTES];
        let parts = [&[header], &snapshot[..], &log[HEADER_BLOCKS..]].concat();
        seeds.files.push(parts::join(parts));
    }
    seeds
}

/// Forms a quorum that the first of `voters` leads, commits entries, adds [`NODE`] as a learner if
/// it is no voter, and changes the leader. Returns the messages that [`NODE`] received.
async fn run_quorum(voters: Vec<i32>, entries: usize) -> Vec<Vec<u8>> {
    let network: Rc<Network> = Rc::default();
    for node_id in NODE..=3 {
        let node = open(node_id, &network).await.expect("no disk faults set");
        network.members.borrow_mut().insert(node_id, node);
    }
    let nodes = network.members.borrow().clone();
    let member = |node_id: &i32| Member {
        id: nodes[node_id].id(),
        address: node_id.to_string(),
    };
    let leader = &nodes[&voters[0]];
    let formed = leader.initialize(voters.iter().map(member).collect()).await;
    formed.expect("the members are empty");
    while leader.ready_leader_term().is_none() {
        leader.changed().await;
    }
    for _ in 0..entries {
        leader.propose("entry".into()).await.expect("it leads");
    }
    if !voters.contains(&NODE) {
        leader.set_member(member(&NODE)).await.expect("it leads");
    }
    sleep(PAUSE).await;
    leader.resign().await;
    sleep(PAUSE).await;
    network.members.take();
    for node in nodes.values() {
        node.shutdown().await;
    }
    network.received.take()
}
