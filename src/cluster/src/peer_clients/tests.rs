//! Every kind of call, against a peer that responds well or badly.

use std::cell::Cell;

use ciborium::cbor;
use tailwater_raft::MemberId;
use tailwater_shards::{Listener, now, spawn};
use tailwater_wire::{ApiKey, Request, RequestFrame, cluster_rpc};
use uuid::Uuid;

use super::*;
use crate::StorageSettings;
use crate::replica_fetcher::tests::harness::{FOLLOWER, LEADER, Leader, simulate};
use crate::rpc::PeerIdentity;

const LANES: [Lane; 7] = [
    Lane::Share(ShareLane::State),
    Lane::Share(ShareLane::Status),
    Lane::Link,
    Lane::SchemaLog,
    Lane::ConsumerLag,
    Lane::Load,
    Lane::Upload,
];

/// The way in which the peer treats a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behavior {
    Responds,
    RespondsWithOtherKind,
    Rejects,
    Closes,
    StaysSilent,
}

/// The scripted node at the other end.
struct Peer {
    cluster_id: Uuid,
    behavior: Cell<Behavior>,
    accepted_connections: Cell<usize>,
}

impl Peer {
    async fn accept_all(self: Rc<Self>, listener: &Listener) {
        loop {
            let stream = listener.accept().await.unwrap().into_stream().unwrap();
            self.accepted_connections.update(|count| count + 1);
            spawn("peer", Rc::clone(&self).serve(Leader(stream))).detach();
        }
    }

    /// Serves one connection until either side closes it.
    async fn serve(self: Rc<Self>, connection: Leader) -> Option<()> {
        connection.read(cluster_rpc::PREAMBLE_BYTES).await?;
        loop {
            let length = u32::from_be_bytes(connection.read(4).await?.try_into().unwrap());
            let bytes = Bytes::from(connection.read(length as usize).await?);
            let frame = RequestFrame::decode(&bytes).unwrap();
            if frame.header.api == ApiKey::ApiVersions {
                connection.acknowledge(frame.header).await;
                continue;
            }

            let body = bytes.slice(frame.body_offset..);
            let Ok(Request::ClusterRpc(payload)) = Request::decode(&frame.header, body) else {
                panic!("not a ClusterRpc request");
            };
            let request = rpc::decode::<PeerRequest>(payload).await.unwrap().header;
            let response = match (request.body, self.behavior.get()) {
                (RequestBody::Identify, _) => PeerResponse::Identity(self.identity()),
                (body, Behavior::Responds) => response_to(&body),
                (_, Behavior::RespondsWithOtherKind) => PeerResponse::Raft,
                (_, Behavior::Rejects) => PeerResponse::Rejected("no".to_owned()),
                (_, Behavior::Closes) => return None,
                (_, Behavior::StaysSilent) => continue,
            };
            let encoded =
                cluster_rpc::encode_response(&frame.header, 0, rpc::encode(&response, &[]));
            connection
                .0
                .write_vectored_all(&encoded.pieces)
                .await
                .ok()?;
        }
    }

    fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            member: MemberId {
                node_id: LEADER,
                directory: Uuid::nil(),
            },
            cluster_id: Some(self.cluster_id),
            is_empty: false,
            has_leader: true,
            configured_voters: Vec::new(),
            storage: StorageSettings::new(None, false),
            former_ids: Vec::new(),
            clock_ms: 0,
        }
    }
}

fn response_to(request: &RequestBody) -> PeerResponse {
    match request {
        RequestBody::Share => PeerResponse::Share,
        RequestBody::Link(_) => PeerResponse::Link(Box::default()),
        RequestBody::SchemaLog(_) => PeerResponse::SchemaLog(None),
        RequestBody::ConsumerLag(_) => PeerResponse::ConsumerLag(Vec::new()),
        RequestBody::Load => PeerResponse::Load(LoadReport::default()),
        RequestBody::Upload(_) => PeerResponse::Upload(UploadResponse::default()),
        other => panic!("no lane sends {other:?}"),
    }
}

/// Makes the call that uses `lane`, and returns whether it succeeded.
async fn call(clients: &PeerClients, node_id: i32, lane: Lane) -> bool {
    match lane {
        Lane::Share(lane) => clients.call(node_id, lane, Bytes::new()).await.is_ok(),
        Lane::Link => {
            let query = cbor!({ "link" => "l", "metadata_version" => 1 }).unwrap();
            let query = query.deserialized().unwrap();
            clients.query(node_id, query).await.is_ok()
        }
        Lane::SchemaLog => {
            let read = cbor!({
                "topic_id" => Uuid::nil(),
                "leader_epoch" => -1,
                "from" => { "offset" => 0, "last_epoch" => -1 },
            });
            let read = read.unwrap().deserialized().unwrap();
            clients.read(node_id, read).await.is_ok()
        }
        Lane::ConsumerLag => {
            let lags = clients.partition_lags(node_id, &[], Duration::ZERO);
            lags.await.is_ok()
        }
        Lane::Upload => {
            let response = clients.request_uploads(node_id, UploadRequest::default());
            response.await.is_ok()
        }
        Lane::Load => clients.load_report(node_id).await.is_ok(),
    }
}

#[test]
fn each_lane_keeps_one_connection_until_a_call_on_it_fails() {
    // The peer's behavior, whether the call succeeds, and whether its connection is used again.
    const CASES: [(Behavior, bool, bool); 5] = [
        (Behavior::Responds, true, true),
        (Behavior::RespondsWithOtherKind, false, true),
        (Behavior::Rejects, false, false),
        (Behavior::Closes, false, false),
        (Behavior::StaysSilent, false, false),
    ];

    simulate(async |node| {
        node.publish().await;
        let clients = PeerClients::new(&node.broker, PeerConnector::new(FOLLOWER, None));
        let peer = Rc::new(Peer {
            cluster_id: node.broker.quorum_id(),
            behavior: Cell::new(Behavior::Responds),
            accepted_connections: Cell::new(0),
        });

        let calls = async {
            for lane in LANES {
                assert!(
                    !call(&clients, 99, lane).await,
                    "{lane:?} to an unknown node"
                );
                assert!(call(&clients, LEADER, lane).await, "{lane:?}");
            }
            assert_eq!(peer.accepted_connections.get(), LANES.len());

            for lane in LANES {
                for (behavior, succeeds, is_reused) in CASES {
                    let case = format!("{lane:?}, {behavior:?}");
                    let connections_before = peer.accepted_connections.get();

                    // The clock is simulated, so the wait is exact.
                    peer.behavior.set(behavior);
                    let started = now();
                    assert_eq!(call(&clients, LEADER, lane).await, succeeds, "{case}");
                    let has_timed_out = now() - started >= lane.timeout();
                    assert_eq!(has_timed_out, behavior == Behavior::StaysSilent, "{case}");

                    peer.behavior.set(Behavior::Responds);
                    assert!(call(&clients, LEADER, lane).await, "after {case}");
                    let opened = peer.accepted_connections.get() - connections_before;
                    assert_eq!(opened, if is_reused { 0 } else { 1 }, "{case}");
                }
            }
        };
        let accepting = Rc::clone(&peer).accept_all(&node.listener);
        futures_util::future::select(Box::pin(calls), Box::pin(accepting)).await;
    });
}
