//! Regular expressions from clients: topic ACLs apply to their matches, and their cost is limited.

use std::time::Duration;

use tailwater_client::kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use tailwater_client::kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use tailwater_client::kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, FindCoordinatorRequest, InitProducerIdRequest, JoinGroupRequest,
    ListTransactionsRequest,
};
use tailwater_client::kafka_protocol::protocol::StrBytes;
use tailwater_client::security::{Acl, NamePattern, Operation, Permission, ResourceType, Scram};
use tailwater_client::{Connection, Frame};
use tailwater_client_shards::{OnShard, ShardStream};
use tailwater_server::ServerConfig;
use tailwater_shards::sleep;

use crate::cluster::Cluster;
use crate::security::{admin, by_scram, of, secret, secured_config, topic};

const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const MEMBER_ID_REQUIRED: i16 = 79;
const INVALID_REGULAR_EXPRESSION: i16 = 128;

fn config() -> ServerConfig {
    secured_config(&[
        ("offsets.topic.num.partitions", "2"),
        ("transaction.state.log.num.partitions", "2"),
        ("group.initial.rebalance.delay.ms", "0"),
    ])
}

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

fn allow(user: &str, resource: ResourceType, prefix: &str) -> Acl {
    Acl {
        resource,
        pattern: NamePattern::Prefixed,
        name: prefix.into(),
        principal: format!("User:{user}").into(),
        host: "*".into(),
        operation: match resource {
            ResourceType::Group => Operation::Read,
            _ => Operation::Describe,
        },
        permission: Permission::Allow,
    }
}

/// Creates the topics `public` and `secret`, and the user alice, who may only use group `g`.
async fn set_up() {
    topic("public").await;
    topic("secret").await;
    let mut admin = admin().await;
    let password = secret("alice's");
    let created = admin.set_password("alice", &password, &Scram::ALL, 4096);
    created.await.unwrap();
    let acls = [allow("alice", ResourceType::Group, "g")];
    admin.add_acls(&acls).await.unwrap();
}

/// Connects, and waits for the group coordinators to load.
async fn connect(user: &str) -> Connection<ShardStream> {
    let config = of(Some(by_scram(user, &format!("{user}'s"))));
    let opened = Connection::open(&OnShard, &config.bootstrap[0], &config).await;
    let mut connection = opened.unwrap();
    let find = FindCoordinatorRequest::default().with_key(text("g"));
    connection.call(3, &find).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    connection
}

/// A member of group `g` that accepts every assignment.
#[derive(Clone)]
struct Member {
    id: &'static str,
    epoch: i32,
    owned: Vec<TopicPartitions>,
}

impl Member {
    async fn join(
        connection: &mut Connection<ShardStream>,
        id: &'static str,
        regex: &str,
    ) -> Member {
        let mut member = Member {
            id,
            epoch: 0,
            owned: Vec::new(),
        };
        let request = member
            .request()
            .with_rebalance_timeout_ms(30_000)
            .with_subscribed_topic_regex(Some(text(regex)));
        member.send(connection, request).await;
        member
    }

    fn request(&self) -> ConsumerGroupHeartbeatRequest {
        ConsumerGroupHeartbeatRequest::default()
            .with_group_id(text("g").into())
            .with_member_id(text(self.id))
            .with_member_epoch(self.epoch)
            .with_topic_partitions(Some(self.owned.clone()))
    }

    async fn send(
        &mut self,
        connection: &mut Connection<ShardStream>,
        request: ConsumerGroupHeartbeatRequest,
    ) {
        let response = connection.call(1, &request).await.unwrap();
        assert_eq!(response.error_code, 0, "{response:?}");
        self.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.into_iter().map(|topic| {
                TopicPartitions::default()
                    .with_topic_id(topic.topic_id)
                    .with_partitions(topic.partitions)
            });
            self.owned = topics.collect();
        }
    }

    /// Sends two heartbeats, enough to revoke partitions, and returns the assigned topics' names.
    async fn topics(&mut self, connection: &mut Connection<ShardStream>) -> Vec<String> {
        for _ in 0..2 {
            self.send(connection, self.request()).await;
        }
        let cluster = admin().await.describe(None).await.unwrap();
        let topics = cluster.topics.values();
        topics
            .filter(|topic| self.owned.iter().any(|owned| owned.topic_id == topic.id))
            .map(|topic| topic.name.to_string())
            .collect()
    }
}

#[test]
fn regex_matches_follow_acl_and_topic_changes() {
    let mut cluster = Cluster::start(1, config());
    cluster.client(|_| async {
        set_up().await;
        let alice = &mut connect("alice").await;
        let mut member = Member::join(alice, "m", ".*").await;
        assert_eq!(member.owned, []);

        let grant = allow("alice", ResourceType::Topic, "pub");
        let grants = std::slice::from_ref(&grant);
        admin().await.add_acls(grants).await.unwrap();
        assert_eq!(member.topics(alice).await, ["public"]);

        let epoch = member.epoch;
        topic("secret-2").await;
        assert_eq!(member.topics(alice).await, ["public"]);
        assert_eq!(
            member.epoch, epoch,
            "a hidden topic does not bump the epoch"
        );

        topic("public-2").await;
        assert_eq!(member.topics(alice).await, ["public", "public-2"]);

        let deny = Acl {
            name: "public-".into(),
            permission: Permission::Deny,
            ..grant
        };
        admin().await.add_acls(&[deny]).await.unwrap();
        assert_eq!(member.topics(alice).await, ["public"]);
    });
}

#[test]
fn members_with_the_same_regex_get_only_their_own_topics_also_after_a_restart() {
    let mut cluster = Cluster::start(2, config());
    let (mut first, mut second) = cluster.client(|_| async {
        set_up().await;
        let grant = allow("alice", ResourceType::Topic, "pub");
        admin().await.add_acls(&[grant]).await.unwrap();
        let root = &mut connect("admin").await;
        let alice = &mut connect("alice").await;
        let mut first = Member::join(root, "first", "[ps].*").await;
        let mut second = Member::join(alice, "second", "[ps].*").await;
        assert_eq!(first.topics(root).await, ["secret"]);
        assert_eq!(second.topics(alice).await, ["public"]);
        (first, second)
    });
    let mut cluster = Cluster::start_on(cluster.kill(), config());
    cluster.client(|_| async move {
        let root = &mut connect("admin").await;
        let alice = &mut connect("alice").await;
        let epoch = second.epoch;
        assert_eq!(second.topics(alice).await, ["public"]);
        assert_eq!(first.topics(root).await, ["secret"]);
        assert_eq!((first.epoch, second.epoch), (epoch, epoch));
        // A client that uses another member's ID does not gain that member's permissions.
        let topics = first.topics(alice).await;
        assert!(topics.iter().all(|name| name == "public"), "{topics:?}");
    });
}

fn classic_join(topic: &str) -> JoinGroupRequest {
    let subscription = Frame::bare().i16(0).count(1).text(topic).i32(-1).end();
    let protocol = JoinGroupRequestProtocol::default()
        .with_name(text("range"))
        .with_metadata(subscription.into());
    JoinGroupRequest::default()
        .with_group_id(text("g").into())
        .with_session_timeout_ms(10_000)
        .with_rebalance_timeout_ms(10_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol])
}

#[test]
fn classic_member_cannot_probe_topics_through_a_consumer_group() {
    let mut cluster = Cluster::start(3, config());
    cluster.client(|_| async {
        set_up().await;
        let grant = allow("alice", ResourceType::Topic, "pub");
        admin().await.add_acls(&[grant]).await.unwrap();
        let alice = &mut connect("alice").await;
        Member::join(alice, "m", "none").await;
        for (topic, code) in [
            ("secret", TOPIC_AUTHORIZATION_FAILED),
            ("missing", TOPIC_AUTHORIZATION_FAILED),
            ("public", MEMBER_ID_REQUIRED),
        ] {
            let response = alice.call(5, &classic_join(topic)).await.unwrap();
            assert_eq!(response.error_code, code, "{topic}");
        }
    });
}

#[test]
fn classic_group_with_a_denied_subscription_is_not_upgraded() {
    let mut cluster = Cluster::start(4, config());
    cluster.client(|_| async {
        set_up().await;
        let alice = &mut connect("alice").await;
        let joined = alice.call(3, &classic_join("secret")).await.unwrap();
        assert_eq!(joined.error_code, 0, "classic groups do not look topics up");
        let upgrade = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(text("g").into())
            .with_member_id(text("m"))
            .with_rebalance_timeout_ms(30_000)
            .with_subscribed_topic_names(Some(Vec::new()))
            .with_topic_partitions(Some(Vec::new()));
        assert_eq!(alice.call(1, &upgrade).await.unwrap().error_code, 69);
    });
}

#[test]
fn list_transactions_limits_patterns_and_matches_only_visible_ids() {
    let mut cluster = Cluster::start(5, config());
    cluster.client(|_| async {
        set_up().await;
        let grant = allow("alice", ResourceType::TransactionalId, "own");
        admin().await.add_acls(&[grant]).await.unwrap();
        let root = &mut connect("admin").await;
        let alice = &mut connect("alice").await;
        let find = FindCoordinatorRequest::default().with_key(text("own"));
        root.call(3, &find.with_key_type(1)).await.unwrap();
        sleep(Duration::from_millis(100)).await;
        let long = format!("own-{}", "ab".repeat(15_000));
        for id in ["own-1", "other-1", &long] {
            let init = InitProducerIdRequest::default()
                .with_transactional_id(Some(text(id).into()))
                .with_transaction_timeout_ms(10_000);
            assert_eq!(root.call(4, &init).await.unwrap().error_code, 0);
        }
        let mut list = async |pattern: &str| {
            let pattern = Some(text(pattern));
            let request = ListTransactionsRequest::default().with_transactional_id_pattern(pattern);
            let response = alice.call(2, &request).await.unwrap();
            let states = response.transaction_states.iter();
            let ids = states.map(|state| state.transactional_id.to_string());
            (response.error_code, ids.collect::<Vec<_>>())
        };
        assert_eq!(list(".*-1").await, (0, vec!["own-1".to_owned()]));
        assert_eq!(list(".*b").await, (0, vec![long]));
        let costly = format!("(?i){}", r"\p{Any}".repeat(20));
        assert_eq!(list(&costly).await.0, INVALID_REGULAR_EXPRESSION);
    });
}
