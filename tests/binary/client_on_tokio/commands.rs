//! `produce` and `consume` when a topic or an offset does not exist.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use tailwater_client::{PipelineConfig, Record};
use tailwater_kit::binary;

use super::fixture::{Fixture, run};

pub(crate) fn tailwater(fixture: &Fixture, words: &[&str]) -> Command {
    let mut command = Command::new(binary());
    let bootstrap = fixture.config.bootstrap[0].to_string();
    command.args(words).args(["-b", &bootstrap]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[test]
fn consume_reports_what_was_deleted_under_it_and_continues() {
    run(async {
        let fixture = Fixture::start();
        let plain: &[&str] = &["consume", "plain"];
        for words in [plain, &["consume", "grouped", "-G", "grouped"]] {
            let topic = fixture.topic(words[1], 1).await;
            let producer = fixture.producer(PipelineConfig::default()).await;
            for _ in 0..40 {
                let record = Record::new(vec![b'x'; 100_000]);
                producer.send(&topic, None, record).await.unwrap();
            }
            producer.flush().await.unwrap();
            let mut command = tailwater(&fixture, words);
            let mut child = command.args(["-f", "%o %s\\n"]).spawn().unwrap();
            // The full pipe holds the command within its first fetch, which has at most a quarter
            // of the records.
            let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
            lines.next().unwrap().unwrap();
            fixture.client().await.trim(&topic, 0, 38).await.unwrap();
            let offset = |line: String| line.split(' ').next().unwrap().parse().unwrap();
            let offsets: Vec<usize> = lines.map(|line| offset(line.unwrap())).collect();
            let output = child.wait_with_output().unwrap();
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{stderr}");
            assert!(offsets.ends_with(&[38, 39]), "{offsets:?}");
            let skipped = format!("skipped offsets {} to 37", offsets.len() - 1);
            assert!(stderr.contains(&skipped), "{stderr}");
        }
    });
}

#[test]
fn consume_reports_a_start_offset_outside_the_log() {
    run(async {
        let fixture = Fixture::start();
        let topic = fixture.topic("outside", 1).await;
        fixture.write(&topic, 0..3).await;
        fixture.client().await.trim(&topic, 0, 2).await.unwrap();
        for (offset, says, prints) in [
            ("9", "offset 9 is past the end", ""),
            ("1", "offset 1 has been deleted", "2\n"),
        ] {
            let mut command = tailwater(&fixture, &["consume", "outside", "-o", offset]);
            let output = command.output().unwrap();
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() && stderr.contains(says), "{stderr}");
            assert_eq!(output.stdout, prints.as_bytes());
        }
    });
}

#[test]
fn produce_says_that_it_waits_for_a_missing_topic() {
    run(async {
        let fixture = Fixture::start_own("127.0.0.1:0", |options| {
            options.set("auto.create.topics.enable", "false")
        });
        let mut command = tailwater(&fixture, &["produce", "late", "7"]);
        let mut child = command.spawn().unwrap();
        let mut stderr = BufReader::new(child.stderr.take().unwrap()).lines();
        let line = stderr.next().unwrap().unwrap();
        assert!(
            line.contains("topic late does not exist; waiting"),
            "{line}"
        );
        let topic = fixture.topic("late", 1).await;
        assert!(child.wait().unwrap().success());
        assert_eq!(fixture.read(&topic, 0, 7).await, [7]);
    });
}

#[test]
fn trim_that_expects_a_deleted_topic_leaves_its_successor_alone() {
    run(async {
        let fixture = Fixture::start();
        let name = fixture.topic("replaced", 1).await;
        let mut client = fixture.client().await;
        let old = client.topic(&name).await.unwrap();
        client.delete_topic(&name).await.unwrap();
        fixture.topic(&name, 1).await;
        fixture.write(&name, 0..3).await;

        let mut client = fixture.client().await;
        let new = client.topic(&name).await.unwrap();
        let trimmed_old = client.trim_unless_replaced(&old, 0, 2).await.unwrap();
        let trimmed_new = client.trim_unless_replaced(&new, 0, 1).await.unwrap();
        assert_eq!((trimmed_old, trimmed_new), (None, Some(1)));
    });
}
