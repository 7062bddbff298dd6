//! Links between distant sites with many topics and groups. No step may make a round trip, or wait
//! for a commit, for each of them.

use std::time::Duration;

use tailwater_client::{Client, Config, ConfigChange, Error, ErrorCode};
use tailwater_client_shards::OnShard;
use tailwater_metadata::link::{
    ACTION_CONFIG, LinkAction, LinkStatus, PromotedTopic, TopicState, TopicStatus,
};
use tailwater_shards::sim::Party;
use tailwater_shards::{Counter, now, sleep};
use tailwater_sim::cluster::*;

use crate::fixture::{Fixture, connect};
use crate::sites::{LINK, PARTITION, Site, Sites, TOPIC};

const ROUND_TRIP: Duration = Duration::from_millis(60);

impl Sites {
    /// Sets the round-trip time between each of the parties `near` and the nodes of `far`.
    fn separate(&mut self, near: &[Party], far: Site, round_trip: Duration) {
        let delay = round_trip / 2..round_trip / 2 + Duration::from_micros(200);
        let network = self.cluster.sim.network();
        for &near in near {
            for node in far {
                let far = self.cluster.party(*node);
                network.link_delay(near, far, Some(delay.clone()));
                network.link_delay(far, near, Some(delay.clone()));
            }
        }
    }

    /// Sets the round-trip time between two sites. The clients stay close to both.
    pub fn set_round_trip(&mut self, near: Site, far: Site, round_trip: Duration) {
        let near = Vec::from_iter(near.iter().map(|node| self.cluster.party(*node)));
        self.separate(&near, far, round_trip);
    }

    /// Has `groups` groups commit `offset`, each in one of `topics`.
    pub fn commit_many(&mut self, site: Site, groups: usize, topics: &[String], offset: i64) {
        self.commit(site, 0);
        let commits = (0..groups).zip(topics.iter().cycle());
        let commits = Vec::from_iter(commits.map(|(number, topic)| (group(number), topic.clone())));
        self.for_each(site, commits, async move |client, node, (group, topic)| {
            let partition = (topic.as_str(), 0);
            client
                .commit_offset(node, group, ("", -1), partition, offset)
                .await
        });
    }

    /// Sends a request for each item, from several clients. Tries the nodes of a site in turn.
    fn for_each<T: Clone + 'static>(
        &mut self,
        site: Site,
        items: Vec<T>,
        request: impl AsyncFn(&mut KafkaClient, i32, &T) -> Result<(), RequestError> + Copy + 'static,
    ) {
        let mut tasks = Vec::new();
        for items in items.chunks(items.len().div_ceil(16).max(1)) {
            let items = items.to_vec();
            tasks.push(self.cluster.spawn(async move |client| {
                for item in &items {
                    let attempt =
                        async |client: &mut KafkaClient, node| request(client, node, item).await;
                    on_any_node(client, site, attempt).await;
                }
            }));
        }
        for task in tasks {
            self.cluster.join(&task);
        }
    }

    fn config_for(&self, site: Site) -> Config {
        let address = format!("{}:{CLIENT_PORT}", self.cluster.machine(site[0]).ip());
        Config::new(vec![address.parse().unwrap()])
    }
}

/// Tries a request on the nodes of a site in turn, until it succeeds.
pub async fn on_any_node<T>(
    client: &mut KafkaClient,
    site: Site,
    request: impl AsyncFn(&mut KafkaClient, i32) -> Result<T, RequestError>,
) -> T {
    loop {
        for node in site {
            if let Ok(result) = request(client, *node).await {
                return result;
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
}

fn group(number: usize) -> String {
    format!("idle-group-{number}")
}

/// The connection of an operator's command to one site.
struct Admin(Client<OnShard>);

impl Admin {
    async fn connect(config: Config) -> Self {
        Self(Client::connect(OnShard, config).await.unwrap())
    }

    async fn send(&mut self, action: &LinkAction) -> Result<(), Error> {
        let json = serde_json::to_string(action).unwrap();
        let set = |part: &str| ConfigChange::Set(ACTION_CONFIG.to_owned(), part.to_owned());
        let parts = tailwater_client::split_config_value(&json);
        let changes = Vec::from_iter(parts.into_iter().map(set));
        self.0.alter_link(LINK, &changes, false).await
    }

    async fn status(&mut self) -> LinkStatus {
        serde_json::from_str(&self.0.link_status(LINK).await.unwrap()).unwrap()
    }

    /// Waits until `count` topics have settled at ends that `is_wanted` accepts, and returns those.
    async fn settled_ends(
        &mut self,
        count: usize,
        is_wanted: impl Fn(&[Vec<i64>]) -> bool,
    ) -> Vec<Vec<i64>> {
        loop {
            let status = self.status().await;
            let ends = Vec::from_iter(status.topics.iter().filter_map(TopicStatus::settled_ends));
            if ends.len() == count && is_wanted(&ends) {
                return ends;
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
}

/// What the steps of a migration took, in virtual time.
#[derive(Debug)]
struct Costs {
    /// From the creation of the link until the mirrors have all records and offsets.
    first_copy: Duration,
    /// The time for which neither site accepts writes.
    stall: Duration,
    /// From the promotion until the old source mirrors a new record in every topic.
    reversal: Duration,
    /// The messages that the destination's first node sent during the stall.
    messages: u64,
}

/// Creates topics with two records, of which the source has deleted the first.
fn create_topics(sites: &mut Sites, site: Site, count: usize) -> Vec<String> {
    let names = Vec::from_iter((0..count).map(|number| format!("topic-{number}")));
    sites.for_each(site, names.clone(), async move |client, node, name| {
        client.create_topic(node, name, &[site], &[]).await
    });
    produce_to_all(sites, site, &names);
    produce_to_all(sites, site, &names);
    sites.for_each(site, names.clone(), async |client, node, name| {
        let deleted = client.delete_records(node, (name.as_str(), 0), 1).await;
        deleted.map(drop)
    });
    for name in &names {
        sites.cluster.allow_data_loss(name);
    }
    names
}

fn produce_to_all(sites: &mut Sites, site: Site, names: &[String]) {
    sites.for_each(site, names.to_vec(), async |client, node, name| {
        let batch = build_batch(tailwater_record::BatchBuilder::new(), [("key", "value")]);
        let partition = (name.as_str(), 0);
        let produced = client.produce(node, partition, -1, None, batch).await;
        produced.map(drop)
    });
}

/// Waits until the mirrors of [`create_topics`] on `site` end at `end`.
fn wait_for_mirrors(sites: &mut Sites, site: Site, count: usize, end: i64) {
    let config = sites.config_for(site);
    sites.cluster.run(async move |_| {
        let mut admin = Admin::connect(config).await;
        let has_arrived = |ends: &[Vec<i64>]| ends[1..].iter().all(|ends| *ends == [end]);
        admin.settled_ends(count + 1, has_arrived).await;
    });
}

/// Mirrors `topics` topics and `groups` groups, and then sends the requests of `links switchover`.
/// Every group has a new offset at that time. The command runs beside the destination.
fn migrate([old, new]: [Site; 2], topics: usize, groups: usize) -> Costs {
    let mut sites = Sites::new(1, [old, new], |_| {});
    sites.cluster.check_interval = Duration::from_millis(100);
    let names = create_topics(&mut sites, old, topics);
    sites.commit_many(old, groups, &names, 1);
    sites.set_round_trip(new, old, ROUND_TRIP);

    let linked_at = sites.cluster.elapsed();
    sites.link(new, old, &[("refresh.ms", "600000")]);
    wait_for_mirrors(&mut sites, new, topics, 2);
    sites.act(new, &LinkAction::Sync);
    let first_copy = sites.cluster.elapsed() - linked_at;

    sites.link(old, new, &[]);
    sites.act(old, &LinkAction::Sync);
    sites.commit_many(old, groups, &names, 2);
    sites.separate(&[Party::Clients], old, ROUND_TRIP);
    let messages_before = sites.cluster.machine(new[0]).traffic().messages_sent;
    let configs = [old, new].map(|site| sites.config_for(site));
    let stall = sites.cluster.run(async move |_| switch_over(configs).await);
    let messages = sites.cluster.machine(new[0]).traffic().messages_sent - messages_before;

    let promoted_at = sites.cluster.elapsed();
    produce_to_all(&mut sites, new, &names);
    let producing = sites.cluster.elapsed() - promoted_at;
    let reversal = reversal(&mut sites, old, new);
    let config = sites.config_for(old);
    sites.cluster.run(async move |_| {
        Admin::connect(config).await.send(&reversal).await.unwrap();
    });
    wait_for_mirrors(&mut sites, old, topics, 3);
    let reversal = sites.cluster.elapsed() - promoted_at - producing;

    let groups = (0..groups).map(|number| (group(number), None)).collect();
    let commits = sites.admin(new, async move |client| {
        client.commits_of(&groups, None).await
    });
    for (group, commits) in commits.unwrap() {
        let offsets = Vec::from_iter(commits.unwrap().into_values().map(|commit| commit.offset));
        assert_eq!(offsets, [2], "{group}");
    }
    Costs {
        first_copy,
        stall,
        reversal,
        messages,
    }
}

/// Freezes, drains and promotes all topics, and returns the time taken.
async fn switch_over([old, new]: [Config; 2]) -> Duration {
    let mut source = Admin::connect(old).await;
    let mut destination = Admin::connect(new).await;
    let mirrors = destination.status().await.topics;
    let names = Vec::from_iter(mirrors.iter().map(|mirror| mirror.topic.clone()));
    let count = names.len();

    let began = now();
    let freeze = LinkAction::Freeze(names.clone());
    source.send(&freeze).await.unwrap();
    let ends = source.settled_ends(count, |_| true).await;
    destination.settled_ends(count, |found| found == ends).await;
    let sync = LinkAction::ResumableSync {
        id: 1,
        switching: names,
    };
    destination.send(&sync).await.unwrap();
    source.settled_ends(count, |found| found == ends).await;
    let promote = LinkAction::PromoteIf(mirrors.iter().map(TopicStatus::precondition).collect());
    destination.send(&promote).await.unwrap();
    now() - began
}

/// Returns the action that turns all topics of `old` into mirrors of their copies on `new`.
fn reversal(sites: &mut Sites, old: Site, new: Site) -> LinkAction {
    let copy = |topic: TopicStatus| {
        assert_eq!(topic.state, TopicState::Promoted);
        PromotedTopic {
            ends: Vec::from_iter(topic.handovers.iter().map(|handover| handover.offset)),
            topic: topic.topic,
            topic_id: topic.topic_id,
            source_topic_id: topic.source_topic_id,
        }
    };
    let topics = sites.wait_for_link(new, |status| Some(status.topics));
    LinkAction::Reverse {
        cluster_id: sites.wait_for_link(old, |status| status.source_cluster_id),
        topics: topics.into_iter().map(copy).collect(),
    }
}

#[test]
fn migration_takes_the_same_round_trips_for_any_number_of_topics_and_groups() {
    let small = migrate([&[1], &[2]], 2, 10);
    let large = migrate([&[1], &[2]], 100, 500);
    println!("{small:?}\n{large:?}");

    // One request for each topic would add 98 messages and 6 s.
    assert!(large.messages < small.messages + 30);
    assert!(large.stall < small.stall + 5 * ROUND_TRIP);
    assert!(large.first_copy < small.first_copy + 20 * ROUND_TRIP);
    assert!(large.reversal < small.reversal + 20 * ROUND_TRIP);
}

#[test]
fn switchover_between_clusters_stops_writes_for_less_than_two_seconds() {
    let costs = migrate([&[1, 2, 3], &[4, 5, 6]], 20, 300);
    println!("{costs:?}");
    assert!(costs.stall < Duration::from_secs(2));
}

#[test]
#[ignore = "slow unless optimized"]
fn full_size_switchover_between_brokers() {
    let costs = migrate([&[1], &[2]], 1_000, 5_000);
    println!("{costs:?}");
    assert!(costs.stall < Duration::from_secs(2));
}

#[test]
#[ignore = "slow unless optimized"]
fn full_size_switchover_between_clusters() {
    let costs = migrate([&[1, 2, 3], &[4, 5, 6]], 1_000, 5_000);
    println!("{costs:?}");
    assert!(costs.stall < Duration::from_secs(2));
}

#[test]
fn sync_may_take_longer_than_a_request() {
    let [old, new]: [Site; 2] = [&[1], &[2]];
    let mut sites = Sites::new(1, [old, new], |_| {});
    sites.produce(old, 0);
    sites.link(new, old, &[("refresh.ms", "600000")]);
    sites.check(new);
    sites.commit(old, 1);
    sites.set_round_trip(new, old, Duration::from_secs(4));

    let config = sites.config_for(new);
    let timeouts = sites.cluster.run(async move |_| {
        let mut admin = Admin::connect(config).await;
        let sync = LinkAction::ResumableSync {
            id: 7,
            switching: vec![TOPIC.to_owned()],
        };
        let mut timeouts = 0;
        while let Err(error) = admin.send(&sync).await {
            assert_eq!(
                error.error_code(),
                Some(ErrorCode::RequestTimedOut),
                "{error}"
            );
            timeouts += 1;
        }
        timeouts
    });
    assert!(timeouts > 0);
    let committed = sites.on(new, async |client, node| {
        client.fetch_offset(node, "group", PARTITION).await
    });
    assert_eq!(committed, 1);
}

/// The source takes one group in a request, and first denies that it is the coordinator.
#[test]
fn requests_to_an_old_source_are_pipelined() {
    const GROUPS: usize = 500;
    let mut lab = Fixture::new(1);
    lab.change(|source| {
        source.is_old = true;
        source.groups = GROUPS;
        source.partitions[0].produce(3, 8, None);
    });
    lab.link(&[]);
    lab.alter_link(&[("groups", ".*"), ("refresh.ms", "600000")])
        .unwrap();
    lab.catch_up().unwrap();

    let one_way = ROUND_TRIP / 2;
    lab.sim.network().delay(one_way, one_way + one_way / 30);
    let began = lab.sim.now();
    lab.alter_link(&[(ACTION_CONFIG, r#""sync""#)]).unwrap();
    assert!(lab.sim.now() - began < 40 * ROUND_TRIP);

    let commits = lab.sim.run(async {
        let groups = (0..GROUPS).map(|number| (number.to_string(), None));
        connect().await?.commits_of(&groups.collect(), None).await
    });
    for commits in commits.unwrap().into_values() {
        assert_eq!(commits.unwrap().pop_first().unwrap().1.offset, 2);
    }
}

#[test]
fn groups_that_do_not_fit_in_one_response_are_read_one_by_one() {
    use messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
    const GROUPS: usize = 100;
    const PARTITIONS: i32 = 12;
    let [old, new]: [Site; 2] = [&[1], &[2]];
    let mut sites = Sites::new(1, [old, new], |cluster| {
        cluster.config_mut(old[0]).memory_bytes = 128 << 20;
    });
    let added = sites.admin(old, async |client| {
        client.add_partitions(TOPIC, PARTITIONS, false).await
    });
    added.unwrap();
    sites.commit(old, 0);

    let groups = Vec::from_iter((0..GROUPS).map(group));
    sites.for_each(old, groups, async |client, node, group| {
        let partition = |index| {
            OffsetCommitRequestPartition::default()
                .with_partition_index(index)
                .with_committed_metadata(Some(text(&"m".repeat(4_000))))
        };
        let topic = OffsetCommitRequestTopic::default()
            .with_name(text(TOPIC))
            .with_partitions((0..PARTITIONS).map(partition).collect());
        let request = messages::OffsetCommitRequest::default()
            .with_group_id(text(group))
            .with_topics(vec![topic]);
        let response = client.call(node, 7, &request).await?;
        assert_eq!(response.topics[0].partitions[0].error_code, 0);
        Ok(())
    });

    sites.link(new, old, &[("refresh.ms", "600000")]);
    sites.act(new, &LinkAction::Sync);
    assert!(sites.cluster.counter(old[0], Counter::ResponsesTooLarge) > 0);
    assert_eq!(sites.wait_for_link(new, |status| status.groups), GROUPS + 1);
}
