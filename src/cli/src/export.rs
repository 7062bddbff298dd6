//! `topics export` and `topics import`.
//!
//! An export file has a header line that describes the topic, then one JSON record per line, in
//! order within each partition, and then a trailer line with the record count. The trailer lets an
//! import detect a truncated file.
//!
//! An import restores the same records to the same partitions, byte for byte. Offsets are not
//! preserved.

use std::fs::File;
use std::io::{BufRead, BufReader, IsTerminal, Read};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use clap::Args;
use serde_json::{Value, json};
use tailwater_client::{NewTopic, Producer, ProducerConfig, Thread, block_on};
use tailwater_settings::client::{BlockingClient, Target};
use tailwater_terminal::table::Column;
use tailwater_terminal::{Progress, Usage, counted, notice, shell_word};

use crate::dry_run::Execute;
use crate::json::InputRecord;
use crate::offset_range::RangeReader;
use crate::offsets::{OffsetSpec, Range};
use crate::output::ClusterArgs;
use crate::output_file::write_output;
use crate::{TOPIC_UNKNOWN, completions, json};

#[derive(Debug, Args)]
pub(crate) struct Export {
    /// Topic name
    #[arg(add = completions::topics())]
    topic: String,
    /// Output file [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

/// What the first line of an imported file says.
struct FirstLine {
    topic: NewTopic,
    /// Whether the line is an export's header, and not a record.
    is_export: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Import {
    /// File to import, or - for standard input
    file: PathBuf,
    /// Destination topic [default: the exported topic's name]
    #[arg(long)]
    topic: Option<String>,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const IMPORTED: [Column; 4] = [
    Column("topic", "topic name"),
    Column("partitions", "partition count of the existing or new topic"),
    Column(
        "exists",
        "whether the topic already exists, in which case records are appended",
    ),
    Column("configs", "configuration overrides for a new topic"),
];

impl Export {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self.output.as_ref().filter(|path| path.as_os_str() != "-") {
            Some(file) => self.cluster_args.change(&file.to_string_lossy(), |target| {
                self.export(target).map(|()| true)
            }),
            None if self.cluster_args.output.is_json() => {
                let text = "an export has one JSON object per line: use --format jsonl, or \
                            `consume --format json` for an array";
                Err(Usage(text.to_owned()).into())
            }
            // The export itself goes to standard output, so print nothing else there.
            None => self.export(&self.cluster_args.target),
        }
    }

    fn export(&self, target: &Target) -> anyhow::Result<()> {
        let mut client = target.connect()?;

        // The header line has what an import needs to create the topic.
        let topic = block_on(client.topic(&self.topic))?;
        let configs = block_on(client.configs(&self.topic))?.into_iter();
        let configs = configs.filter(|config| config.is_override);
        let configs: serde_json::Map<String, Value> = configs
            .map(|config| (config.name, json!(config.value)))
            .collect();
        let partitions = topic.partitions.len();
        let definition = json!({"topic": self.topic, "partitions": partitions, "configs": configs});
        let definition = json!({ "export": definition });

        // Export everything up to the current end of each partition.
        let follows = false;
        let mut reader =
            RangeReader::begin(client, &[&self.topic], RangeReader::ALL_PARTITIONS, follows)?;
        reader.limit_to(Range {
            from: OffsetSpec::Start,
            to: None,
        })?;
        let offsets = reader.offsets_left();
        let mut exported = 0_u64;
        write_output(self.output.as_deref(), |mut out, is_terminal| {
            let progress = if is_terminal {
                // Redrawing the bar would overwrite the records.
                Progress::hidden()
            } else {
                Progress::count("exporting", "offsets", Some(offsets))
            };

            writeln!(out, "{definition}")?;
            while !reader.is_done() {
                for fetched in reader.poll()? {
                    let stop_offset = reader.stop_offset(&fetched.topic, fetched.partition);
                    let records = fetched.records.iter();
                    for record in records.take_while(|record| record.offset < stop_offset) {
                        json::write_record(&mut out, &fetched.topic, fetched.partition, record)?;
                        exported += 1;
                    }
                }
                progress.set_position(offsets.saturating_sub(reader.offsets_left()));
            }
            writeln!(out, "{}", json!({ "exported": exported }))?;
            Ok(())
        })?;

        reader.report_open_transactions();
        let is_to_file = self
            .output
            .as_ref()
            .is_some_and(|path| path.as_os_str() != "-");
        if is_to_file || std::io::stderr().is_terminal() {
            notice!("exported {}", counted(exported, "record"));
        }
        Ok(())
    }
}

impl Import {
    fn open(&self) -> anyhow::Result<BufReader<Box<dyn Read>>> {
        let from: Box<dyn Read> = if self.file.as_os_str() == "-" {
            Box::new(std::io::stdin())
        } else {
            let file = File::open(&self.file);
            Box::new(file.with_context(|| self.file.display().to_string())?)
        };
        Ok(BufReader::with_capacity(1 << 20, from))
    }

    /// Parses the first line, which is an export header or a record from `consume --format jsonl`.
    fn parse_first_line(&self, line: &str) -> anyhow::Result<FirstLine> {
        let first: Value = serde_json::from_str(line).unwrap_or_default();
        let is_export = first["export"].is_object();
        let description = if is_export { &first["export"] } else { &first };
        let name = description["topic"].as_str().with_context(|| {
            let file = self.file.display();
            format!("{file} is not a topic export: its first line has no topic name")
        })?;

        let configs = description["configs"].as_object().into_iter().flatten();
        let configs =
            configs.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
        let topic = NewTopic {
            name: self.topic.clone().unwrap_or_else(|| name.to_owned()),
            partitions: description["partitions"]
                .as_i64()
                .and_then(|count| i32::try_from(count).ok()),
            replicas: None,
            configs: configs.collect(),
        };
        Ok(FirstLine { topic, is_export })
    }

    /// Returns the topic's partition count, or `None` if the topic does not exist. Fails if the
    /// topic has fewer partitions than the exported one.
    fn existing_partition_count(
        client: &mut BlockingClient,
        topic: &NewTopic,
    ) -> anyhow::Result<Option<usize>> {
        let count = match block_on(client.topic(&topic.name)) {
            Ok(existing) => existing.partitions.len(),
            Err(error) if error.code() == Some(TOPIC_UNKNOWN) => return Ok(None),
            Err(error) => return Err(error.into()),
        };

        let needed = topic
            .partitions
            .and_then(|count| usize::try_from(count).ok());
        if let Some(needed) = needed.filter(|needed| *needed > count) {
            let name = &topic.name;
            let word = shell_word(&topic.name);
            let more = needed - count;
            anyhow::bail!(
                "topic {name} has {}, but the export needs {needed}: run `tailwater topics \
                 add-partitions {word} {more}` first",
                counted(count, "partition")
            );
        }
        Ok(Some(count))
    }

    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let mut lines = self.open()?.lines();
        let first = lines.next().transpose()?.unwrap_or_default();
        let FirstLine { topic, is_export } = self.parse_first_line(&first)?;

        // Show the destination topic, and stop there unless `--execute` is given.
        let mut partitions = None;
        let row = |client: &mut BlockingClient| {
            partitions = Self::existing_partition_count(client, &topic)?;
            let configs = topic.configs.iter();
            let configs = configs.map(|(name, value)| format!("{name}={value}"));
            Ok(vec![vec![
                json!(topic.name),
                partitions.map_or(json!(topic.partitions), |count| json!(count)),
                json!(partitions.is_some()),
                json!(configs.collect::<Vec<_>>()),
            ]])
        };
        let Some(mut client) = self.cluster_args.query(&IMPORTED, row)? else {
            return Ok(());
        };
        if !self.execute.is_confirmed() {
            return Ok(());
        }

        if partitions.is_none() {
            let validate_only = false;
            block_on(client.create_topic(&topic, validate_only))?;
        }
        let mut producer = Producer::new(client, ProducerConfig::default());
        let file = self.file.metadata().ok().filter(std::fs::Metadata::is_file);
        let progress = Progress::bytes("importing", file.map(|file| file.len()));
        let lines = lines.inspect(|line| {
            progress.advance(line.as_ref().map_or(0, |line| line.len() as u64 + 1))
        });

        // The first line is a record too, unless it is an export header. Lines are numbered from 1.
        let first_record = if is_export { None } else { Some(Ok(first)) };
        let first_number = if is_export { 2 } else { 1 };
        let numbered = (first_number..).zip(first_record.into_iter().chain(lines));
        let mut records = 0;
        let sent = send(
            &mut producer,
            &topic.name,
            numbered,
            is_export,
            &mut records,
        );

        // Flush after an error too, so that the reported count tells the user where to resume.
        block_on(producer.flush())?;
        drop(progress);

        sent.with_context(|| {
            format!(
                "import failed after importing {}",
                counted(records, "record")
            )
        })?;
        notice!(
            "imported {} into {}",
            counted(records, "record"),
            topic.name
        );
        Ok(())
    }
}

/// Produces one record per line, and counts them in `records`. An export ends with a trailer line
/// that contains the record count.
fn send(
    producer: &mut Producer<Thread>,
    topic: &str,
    mut lines: impl Iterator<Item = (usize, std::io::Result<String>)>,
    is_export: bool,
    records: &mut u64,
) -> anyhow::Result<()> {
    let topic: Arc<str> = Arc::from(topic);
    while let Some((number, line)) = lines.next() {
        let line = line?;
        if is_export && line.starts_with("{\"exported\":") {
            let trailer: Value = serde_json::from_str(&line)?;
            let is_complete = trailer["exported"] == *records;
            anyhow::ensure!(
                is_complete,
                "record count mismatch: the file's trailer says {}",
                counted(&trailer["exported"], "record")
            );
            return check_end(lines);
        }

        let InputRecord { partition, record } =
            json::to_record(&line).with_context(|| format!("line {number}"))?;
        block_on(producer.send(&topic, partition, &record))?;
        *records += 1;
    }
    anyhow::ensure!(
        !is_export,
        "the file is truncated: its trailer line is missing"
    );
    Ok(())
}

/// Fails unless all `lines` after an export's trailer are blank, because they would not be
/// imported.
fn check_end(lines: impl Iterator<Item = (usize, std::io::Result<String>)>) -> anyhow::Result<()> {
    for (number, line) in lines {
        anyhow::ensure!(
            line?.trim().is_empty(),
            "the file continues at line {number}, after the end of the export: import each export \
             separately"
        );
    }
    Ok(())
}
