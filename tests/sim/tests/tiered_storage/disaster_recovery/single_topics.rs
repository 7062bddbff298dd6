//! Restores with `--topic`.

use tailwater_broker::restore::TopicBackup;

use super::journals::diskless_broker;
use super::restores::{begin_transaction, cluster_id, epoch_and_producer_id};
use super::*;

/// Returns the offset and value of each committed record, and the number of open transactions.
fn read_backup(
    tiered: &mut Tiered,
    topic: &'static str,
) -> Result<(Vec<(i64, String)>, usize), RestoreError> {
    let config = tiered.bucket.config(50);
    tiered.run(async move |_| {
        let backup = TopicBackup::open(config, None, topic, None).await?;
        let mut records = Vec::new();
        let open = backup
            .read_committed(&mut |found| {
                let value = String::from_utf8_lossy(found.record.value.unwrap());
                records.push((found.offset, value.into_owned()));
                Ok(())
            })
            .await?;
        Ok((records, open))
    })
}

fn tiered_broker() -> Tiered {
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    tiered
}

#[test]
fn topic_becomes_a_broker_of_its_own_and_leaves_the_bucket_unchanged() {
    for start in [tiered_broker, diskless_broker] {
        let mut tiered = start();
        tiered.delete_records(1);
        commit_offset(&mut tiered, PARTITION, 2);
        wait_for_snapshot(&mut tiered, OFFSETS);
        let id = cluster_id(&tiered, BROKER);
        let before = epoch_and_producer_id(&mut tiered);
        tiered.wait_for("the trim", |of| of.manifest().unwrap().log_start == 1);
        tiered.wipe(BROKER);
        tiered.run_for(ms(100));
        let version = tiered.store().version();
        let config = RestoreConfig {
            topic: Some(TOPIC.to_owned()),
            ..restore_config(&tiered, BROKER)
        };
        try_restore(&mut tiered, config).unwrap().unwrap();
        assert_eq!(tiered.store().version(), version);

        tiered.power_off(BROKER);
        tiered.config_mut(BROKER).remote = None;
        tiered.start(BROKER);
        tiered.write();
        tiered.check_log();
        assert_eq!(committed_offset(&mut tiered, PARTITION), 2);
        assert!(tiered.image(BROKER).unwrap().topic(TABLE).is_none());
        assert_ne!(cluster_id(&tiered, BROKER), id);
        let after = epoch_and_producer_id(&mut tiered);
        assert!(
            after.0 > before.0 && after.1 > before.1,
            "{after:?} after {before:?}"
        );
    }
}

#[test]
fn backup_of_a_running_topic_has_only_committed_records() {
    let mut tiered = diskless_broker();
    for commits in [false, true, false] {
        let session = begin_transaction(&mut tiered, "same");
        let offset = tiered.write() - 1;
        tiered
            .written
            .extend(commits.then(|| (offset, "same".to_owned())));
        end_transaction(&mut tiered, session, commits);
    }
    begin_transaction(&mut tiered, "same");
    tiered.write();
    tiered.delete_records(1);
    tiered.written.sort();
    assert_eq!(
        read_backup(&mut tiered, TOPIC).unwrap(),
        (tiered.written.clone(), 1)
    );
    tiered.write();
    tiered.check_no_alarm();
}

#[test]
fn topics_without_records_in_the_bucket_are_rejected() {
    let mut tiered = Tiered::standalone();
    tiered.create_topic("plain", &[&[BROKER]], &[]);
    populate(&mut tiered, &[BROKER]);
    assert!(matches!(
        read_backup(&mut tiered, "plain"),
        Err(RestoreError::LocalTopic(_))
    ));
    for topic in ["other", OFFSETS] {
        assert!(matches!(
            read_backup(&mut tiered, topic),
            Err(RestoreError::UnknownTopic(_))
        ));
    }
}
