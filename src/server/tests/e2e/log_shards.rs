//! Tests of servers on which only some shards own partitions.

use std::path::Path;
use std::time::Duration;

use tailwater_server::{LogShards, ServerConfig};

use crate::cluster::{Cluster, config};
use crate::requests::*;

const PARTITIONS: i32 = 16;

fn with_log_shards(shards: usize, log_shards: LogShards) -> ServerConfig {
    ServerConfig {
        log_shards,
        staging_dir: Some("staging".into()),
        ..config(shards)
    }
}

/// Checks that each partition has `count` batches, and appends one more.
fn check_and_produce(cluster: &mut Cluster, count: usize) {
    cluster.client(move |client| async move {
        for partition in 0..PARTITIONS {
            let response = client.call(FETCH, &fetch("t", partition, 0, 0, 0)).await;
            assert_eq!(fetched(&response).len(), count, "partition {partition}");

            let request = produce("t", partition, -1, batch(&[b"payload"]));
            let response = client.call(PRODUCE, &request).await;
            assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
        }
    });
}

fn create(cluster: &mut Cluster) {
    cluster.client(|client| async move { create_topic(&client, "t", PARTITIONS).await });
}

#[test]
fn other_shards_take_almost_no_disk_space_and_no_io() {
    let disk_bytes = |shards| {
        let config = with_log_shards(shards, LogShards::ConfiguredIops(1_500));
        let mut cluster = Cluster::start(1, config);
        create(&mut cluster);
        check_and_produce(&mut cluster, 0);

        let simulation = &mut cluster.simulation;
        simulation.run_for(Duration::from_secs(30));
        let before = simulation.io_counts().changes;
        simulation.run_for(Duration::from_secs(30));
        assert_eq!(
            simulation.io_counts().changes,
            before,
            "{shards} idle shards"
        );

        for shard in 2..shards {
            let wal = format!("/data/wal/0000000001-{shard:05}-0000000001.wal");
            let bytes = simulation.read_file(Path::new(&wal)).unwrap();
            let has_records = bytes.windows(7).any(|found| found == b"payload");
            assert!(!has_records, "shard {shard}");
        }
        simulation.disk_used_bytes()
    };

    let bytes_per_shard = (disk_bytes(8) - disk_bytes(2)) / 6;
    assert!(bytes_per_shard < 256 << 10, "{bytes_per_shard}");
}

#[test]
fn records_survive_changes_of_the_log_shard_count() {
    let mut cluster = Cluster::start(2, with_log_shards(4, LogShards::All));
    create(&mut cluster);
    check_and_produce(&mut cluster, 0);

    for (batches, log_shards) in (1..).zip([1, 3, 2, 4]) {
        let mut simulation = cluster.kill();
        simulation.power_cut();
        cluster = Cluster::start_on(simulation, with_log_shards(4, LogShards::Fixed(log_shards)));
        check_and_produce(&mut cluster, batches);
    }
}
