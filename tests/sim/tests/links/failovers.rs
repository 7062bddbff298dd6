//! A transactional application copies `in` to output topics, and its site fails. After the failover
//! no group may be ahead of its outputs: work may repeat, but is never skipped.

use std::collections::BTreeSet;
use std::time::Duration;

use tailwater_metadata::link::{LinkAction, LinkStatus};
use tailwater_record::BatchBuilder;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sleep;
use tailwater_sim::cluster::*;

use crate::between_sites::{MIRROR, SOURCE, try_act};
use crate::histories::seeds;
use crate::regions::on_any_node;
use crate::sites::{PARTITION, Site, Sites, TOPIC, topics};
use crate::switchovers::{LAYOUTS, random};

const INPUT: PartitionName<'static> = ("in", 0);
const INPUTS: usize = 2_000;
const GROUP: &str = "copier";

/// The output topics. The application creates the second while it runs.
const OUTPUTS: [&str; 2] = ["out", "out-late"];

/// Creates and fills the input, and starts the application. Each output takes about `output_bytes`,
/// and goes to the second output topic from input `late_from` on.
fn start_application(sites: &mut Sites, site: Site, output_bytes: usize, late_from: i64) {
    // In a cluster, the input and the outputs have different leaders.
    let rotated: Vec<i32> = site
        .iter()
        .copied()
        .cycle()
        .skip(1)
        .take(site.len())
        .collect();
    sites.on(site, async move |client, node| {
        client.create_topic(node, INPUT.0, &[site], &[]).await
    });
    sites.on(site, async |client, node| {
        let batch = build_batch(BatchBuilder::new(), [("key", ""); INPUTS]);
        client.produce(node, INPUT, -1, None, batch).await
    });
    sites.commit(site, 0);
    let session = sites.begin(site, "copier");

    sites.cluster.spawn(async move |client| {
        let mut sequence = 0;
        for input in 0..INPUTS as i64 {
            let topic = OUTPUTS[usize::from(input >= late_from)];
            if input == 0 || input == late_from {
                sequence = 0;
                on_any_node(client, site, async |client, node| {
                    match client.create_topic(node, topic, &[&rotated], &[]).await {
                        Err(RequestError::Code(ResponseError::TopicAlreadyExists)) => Ok(()),
                        result => result,
                    }
                })
                .await;
            }
            let value = format!("{input:<output_bytes$}");
            let batch = build_batch(session.batch(sequence), [("key", &value)]);
            copy(client, site, &session, (topic, 0), batch, input).await;
            sequence += 1;
            sleep(Duration::from_millis(50)).await;
        }
    });
}

/// Writes one output and commits its input's offset, in one transaction.
async fn copy(
    client: &mut KafkaClient,
    site: Site,
    session: &ProducerSession,
    output: PartitionName<'_>,
    batch: bytes::Bytes,
    input: i64,
) {
    on_any_node(client, site, async |client, node| {
        client.add_partition_to_txn(node, session, output).await?;
        client.add_offsets_to_txn(node, session, GROUP).await
    })
    .await;
    on_any_node(client, site, async |client, node| {
        let batch = batch.clone();
        client.produce(node, output, -1, Some(session), batch).await
    })
    .await;
    on_any_node(client, site, async |client, node| {
        client
            .commit_offset_in_txn(node, session, GROUP, INPUT, input + 1)
            .await
    })
    .await;
    on_any_node(client, site, async |client, node| {
        client.end_txn(node, session, true).await
    })
    .await;
}

/// Returns the application's committed offset, or -1.
fn position(sites: &mut Sites, site: Site) -> i64 {
    sites.on(site, async |client, node| {
        let request = messages::FindCoordinatorRequest::default().with_key(text(GROUP));
        client.call(node, 3, &request).await?;
        client.fetch_offset(node, GROUP, INPUT).await
    })
}

/// Returns the inputs whose outputs a `read_committed` consumer finds in `topic`.
async fn read_outputs(
    client: &mut KafkaClient,
    node: i32,
    topic: &str,
) -> Result<Vec<i64>, RequestError> {
    let leader = Leader { node, epoch: -1 };
    let mut inputs = Vec::new();
    let mut offset = 0;
    loop {
        let from = FetchFrom::new(offset, Isolation::ReadCommitted);
        let fetched = client.fetch(leader, (topic, 0), from).await?;
        for record in &fetched.records {
            let value = String::from_utf8_lossy(&record.value);
            inputs.push(value.trim().parse().unwrap());
        }
        offset = fetched.next_offset;
        if offset >= fetched.last_stable_offset {
            return Ok(inputs);
        }
    }
}

/// Ends the old site and fails over. Returns the application's position, or the first input that it
/// would skip.
fn fail_over(sites: &mut Sites, old: Site, new: Site) -> Result<i64, String> {
    for node in old {
        sites.cluster.power_off(*node);
    }
    sites.act(new, &LinkAction::Fence(Vec::new()));
    let mirrors = sites.wait_for_link(new, |status| {
        Some(Vec::from_iter(
            status.mirrors().map(|mirror| mirror.topic.clone()),
        ))
    });
    sites.act(new, &LinkAction::Failover(mirrors.clone()));

    // The link is not paused, so a pending snapshot has the time to do harm.
    sites.cluster.run_for(Duration::from_secs(3));
    let mut outputs = BTreeSet::new();
    for topic in OUTPUTS {
        if mirrors.iter().any(|mirror| mirror == topic) {
            outputs.extend(sites.on(new, async move |client, node| {
                read_outputs(client, node, topic).await
            }));
        }
    }
    let position = position(sites, new);
    match (0..position).find(|input| !outputs.contains(input)) {
        Some(input) => Err(format!(
            "the group resumes at {position}, but input {input} has no output"
        )),
        None => Ok(position),
    }
}

/// Slows the link down or breaks a part of it for a while.
fn disturb(sites: &mut Sites, old: Site, new: Site) {
    let near = new[random(sites, new.len())];
    let far = old[random(sites, old.len())];
    match random(sites, 6) {
        0 => sites.cluster.kill(near),
        1 => sites.cluster.reset_connections(near),
        2 => sites.cluster.block_connections(near, far),
        // In a cluster, this delays the markers of some partitions.
        3 if old.len() > 1 => sites.cluster.block_connections(old[0], old[1]),
        _ => {}
    }
    let outage_ms = 100 + random(sites, 1_500) as u64;
    sites.cluster.run_for(Duration::from_millis(outage_ms));
}

fn history(seed: u64) -> Result<i64, String> {
    let [old, new] = LAYOUTS[seed as usize % LAYOUTS.len()];
    let mut sites = Sites::new(seed, [old, new], |_| {});
    let round_trip_ms = [1, 60, 60, 250][random(&mut sites, 4)];
    sites.set_round_trip(new, old, Duration::from_millis(round_trip_ms));
    let idle_groups = random(&mut sites, 300);
    sites.commit_many(old, idle_groups, &topics(), 0);

    let late_from = 1 + random(&mut sites, 120) as i64;
    start_application(&mut sites, old, 4_000, late_from);
    sites.link(new, old, &[("refresh.ms", "300")]);

    // Offsets must arrive although the source is never idle.
    let deadline = sites.cluster.elapsed() + Duration::from_secs(2 + round_trip_ms / 25);
    while position(&mut sites, new) <= 0 {
        if sites.cluster.elapsed() > deadline {
            sites.cluster.fail("no offset is synced");
        }
        sites.cluster.run_for(Duration::from_millis(200));
    }

    let rate = ["0", "20000", "50000"][random(&mut sites, 3)];
    sites.set(new, "bytes.per.second", rate);

    for _ in 0..1 + random(&mut sites, 5) {
        sites.cluster.heal();
        sites.cluster.start_all();
        disturb(&mut sites, old, new);
    }
    sites.cluster.start_all();
    fail_over(&mut sites, old, new).map_err(|violation| format!("seed {seed}: {violation}"))
}

#[test]
fn after_a_failover_no_group_is_ahead_of_its_outputs() {
    for seed in seeds(4) {
        assert!(history(seed).unwrap() > 0, "seed {seed}");
    }
}

#[test]
fn mutant_that_syncs_offsets_before_outputs_is_caught() {
    mutant::set(Some(Mutant::OffsetsSyncedBeforeOutputs));
    let violation = (0..12).find_map(|seed| history(seed).err());
    mutant::set(None);
    println!("{violation:?}");
    assert!(violation.unwrap().contains("has no output"));
}

/// The outputs arrive at half the rate at which they are written, so the mirror never catches up.
#[test]
fn offsets_advance_behind_a_mirror_that_always_lags() {
    let new: Site = &[2];
    let mut sites = Sites::new(1, [SOURCE, new], |_| {});
    start_application(&mut sites, SOURCE, 4_000, i64::MAX);
    sites.link(new, SOURCE, &[("bytes.per.second", "40000")]);

    let mut positions = Vec::new();
    for _ in 0..3 {
        sites.cluster.run_for(Duration::from_secs(12));
        positions.push(position(&mut sites, new));
    }
    assert!(
        positions[0] > 0 && positions[2] > positions[0],
        "{positions:?}"
    );

    let status = sites.wait_for_link(new, Some);
    assert!(status.notes.concat().contains("wait for out, which has"));
    assert!(status.groups_problem.is_none() && status.groups_age_ms > Some(2_000));
    fail_over(&mut sites, SOURCE, new).unwrap();
}

/// Returns linked sites. The group has committed offset 1 of 3, and `out` is mirrored too.
fn linked_with_output() -> Sites {
    let mut sites = Sites::new(1, [SOURCE, MIRROR], |_| {});
    for number in 0..3 {
        sites.produce(SOURCE, number);
    }
    sites.on(SOURCE, async |client, node| {
        client.create_topic(node, "out", &[SOURCE], &[]).await
    });
    sites.commit(SOURCE, 1);
    sites.link(MIRROR, SOURCE, &[]);
    sites.check(MIRROR);
    sites.act(MIRROR, &LinkAction::Sync);
    assert_eq!(sites.committed(MIRROR), 1);
    sites
}

/// Writes an output and commits offset 2. Returns the status once that offset has had its chance.
fn write_output_and_commit(sites: &mut Sites) -> LinkStatus {
    sites.on(SOURCE, async |client, node| {
        let batch = build_batch(BatchBuilder::new(), [("key", "output")]);
        client.produce(node, ("out", 0), -1, None, batch).await
    });
    sites.commit(SOURCE, 2);
    sites.act(MIRROR, &LinkAction::Sync);
    sites.wait_for_link(MIRROR, Some)
}

#[test]
fn offsets_wait_for_the_marker_of_a_mirrored_transaction() {
    let mut sites = linked_with_output();
    let transaction = sites.begin(SOURCE, "open");
    let session = transaction.clone();
    sites.on(SOURCE, async move |client, node| {
        let batch = build_batch(session.batch(0), [("key", "output")]);
        client
            .produce(node, PARTITION, -1, Some(&session), batch)
            .await
    });
    let status = write_output_and_commit(&mut sites);
    assert!(
        status
            .notes
            .concat()
            .contains("open transaction at offset 3")
    );
    assert_eq!(sites.committed(MIRROR), 1);

    sites.end(SOURCE, transaction, true);
    sites.act(MIRROR, &LinkAction::Sync);
    assert_eq!(sites.committed(MIRROR), 2);
}

#[test]
fn stopped_mirror_holds_offsets_back_except_in_a_switchover_without_it() {
    let mut sites = linked_with_output();
    sites.set(MIRROR, "topics", TOPIC);
    sites.cluster.run_for(Duration::from_secs(2));
    let problem = write_output_and_commit(&mut sites).groups_problem.unwrap();
    assert!(problem.contains("wait for out") && problem.contains("no longer selects"));
    assert_eq!(sites.committed(MIRROR), 1);

    let sync = |id, names: &[&str]| LinkAction::ResumableSync {
        id,
        switching: names.iter().map(|name| (*name).to_owned()).collect(),
    };
    let error = try_act(&mut sites, MIRROR, &sync(1, &[TOPIC, "out"])).unwrap_err();
    assert!(error.contains("wait for out"), "{error}");
    try_act(&mut sites, MIRROR, &sync(2, &[TOPIC])).unwrap();
    assert_eq!(sites.committed(MIRROR), 2);
}

#[test]
fn output_that_has_failed_over_alone_holds_offsets_back_while_it_is_selected() {
    let mut sites = linked_with_output();
    sites.act(MIRROR, &LinkAction::Failover(vec!["out".to_owned()]));
    let problem = write_output_and_commit(&mut sites).groups_problem.unwrap();
    assert!(problem.contains("was promoted without"), "{problem}");
    assert_eq!(sites.committed(MIRROR), 1);

    sites.set(MIRROR, "topics", TOPIC);
    sites.act(MIRROR, &LinkAction::Sync);
    assert_eq!(sites.committed(MIRROR), 2);
}

#[test]
fn offsets_wait_for_mirrors_with_a_prefix() {
    let new: Site = &[2];
    let mut sites = Sites::new(1, [SOURCE, new], |_| {});
    let transaction = sites.begin(SOURCE, "open");
    sites.send(SOURCE, &transaction, 0, "output");
    sites.commit(SOURCE, 1);
    sites.link(new, SOURCE, &[("topic.prefix", "east.")]);
    sites.wait_for_link(new, |status| {
        let notes = status.notes.concat();
        notes
            .contains("east.orders, which has an open")
            .then_some(())
    });

    sites.end(SOURCE, transaction, true);
    sites.act(new, &LinkAction::Sync);
    let committed = sites.on(new, async |client, node| {
        client.fetch_offset(node, "group", ("east.orders", 0)).await
    });
    assert_eq!(committed, 1);
}
