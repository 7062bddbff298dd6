//! `topics`: which there are, and what becomes of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Zoned;
use serde_json::json;
use tailwater_client::{ConfigChange, NewTopic, Topic, block_on};

use super::offsets::{OffsetSpec, Range};
use super::output::{Column, Question, Row};
use super::plan::Execute;
use super::reading::Reading;
use super::target::Blocking;
use super::{Usage, completions, copies};

/// What to do with topics.
#[derive(Debug, Subcommand)]
pub(crate) enum Topics {
    /// List them
    List(List),
    /// Show a topic's partitions, or its configurations
    Describe(Describe),
    /// Make a topic
    Create(Create),
    /// Change a topic's configurations
    Alter(Alter),
    /// Delete topics with all they have
    Delete(Delete),
    /// Have a topic have more partitions
    AddPartitions(AddPartitions),
    /// Delete what a topic has before an offset or a time
    Trim(Trim),
    /// Show how many records come to each topic, second by second
    Watch(Watch),
    /// Write a topic with all its records to a file
    Export(copies::Export),
    /// Make a topic of such a file, at this or another cluster
    Import(copies::Import),
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// The cluster's own topics, too
    #[arg(long)]
    internal: bool,
    #[command(flatten)]
    question: Question,
}

#[derive(Debug, Args)]
pub(crate) struct Describe {
    /// The topic
    #[arg(add = completions::topics())]
    topic: String,
    /// Its configurations instead: those of its own
    #[arg(long)]
    configs: bool,
    /// With those that it has by default
    #[arg(long, requires = "configs")]
    all: bool,
    #[command(flatten)]
    question: Question,
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Its name
    topic: String,
    /// How many partitions [default: as the cluster has it]
    #[arg(short, long)]
    partitions: Option<i32>,
    /// How many brokers have each [default: as the cluster has it]
    #[arg(short, long)]
    replicas: Option<i16>,
    /// A configuration, such as retention.ms=3600000
    #[arg(short, long, value_name = "KEY=VALUE")]
    config: Vec<String>,
    /// It may be there already
    #[arg(long)]
    if_not_exists: bool,
    /// Only say whether it could be made
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    question: Question,
}

#[derive(Debug, Args)]
pub(crate) struct Alter {
    /// The topic
    #[arg(add = completions::topics())]
    topic: String,
    /// Give a configuration this value
    #[arg(
        short,
        long,
        value_name = "KEY=VALUE",
        required_unless_present = "reset"
    )]
    config: Vec<String>,
    /// Give a configuration its default again
    #[arg(long, value_name = "KEY")]
    reset: Vec<String>,
    /// Only say whether it could be done
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    question: Question,
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// The topics
    #[arg(required = true, add = completions::topics())]
    topics: Vec<String>,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    question: Question,
}

#[derive(Debug, Args)]
pub(crate) struct AddPartitions {
    /// The topic
    #[arg(add = completions::topics())]
    topic: String,
    /// How many more
    count: i32,
    /// Only say whether it could be done
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    question: Question,
}

#[derive(Debug, Args)]
pub(crate) struct Trim {
    /// The topic
    #[arg(add = completions::topics())]
    topic: String,
    /// What comes before this goes: end, an offset, -5 for all but the last five, @-7d, @2026-01-15
    #[arg(long, value_name = "OFFSET", allow_hyphen_values = true)]
    before: String,
    /// Only of this partition
    #[arg(short, long)]
    partition: Option<i32>,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    question: Question,
}

#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Only these topics
    #[arg(add = completions::topics())]
    topics: Vec<String>,
    /// End after so many seconds
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    question: Question,
}

const LIST: [Column; 4] = [
    Column("topic", "its name"),
    Column("partitions", "how many it has"),
    Column("replicas", "brokers that have each partition"),
    Column(
        "problem",
        "partitions without a leader or with a replica behind",
    ),
];

const PARTITIONS: [Column; 8] = [
    Column("partition", "its index"),
    Column("leader", "the broker that leads it"),
    Column("epoch", "the leader's epoch"),
    Column("replicas", "brokers that have it"),
    Column("in_sync", "of them, those that have all of it"),
    Column("first", "its first offset"),
    Column("next", "the offset of its next record"),
    Column("bytes", "what it takes on the disk"),
];

const CONFIGS: [Column; 3] = [
    Column("config", "its name"),
    Column("value", "its value"),
    Column("own", "whether it is the topic's own, and no default"),
];

const TRIMMED: [Column; 4] = [
    Column("topic", "its name"),
    Column("partition", "its index"),
    Column("first", "its first offset now"),
    Column("before", "its first offset afterwards"),
];

const DELETED: [Column; 3] = [
    Column("topic", "its name"),
    Column("partitions", "how many it has"),
    Column("records", "offsets that it has, and about so many records"),
];

const RATES: [Column; 3] = [
    Column("topic", "its name"),
    Column("records", "so many have come in this second"),
    Column(
        "next",
        "the offsets of the next records, of all partitions together",
    ),
];

/// `KEY=VALUE`.
fn pairs(pairs: &[String]) -> Result<Vec<(String, String)>, Usage> {
    let pair = |pair: &String| {
        let (key, value) = pair
            .split_once('=')
            .ok_or_else(|| Usage(format!("`{pair}` sets nothing: write KEY=VALUE")))?;
        Ok((key.to_owned(), value.to_owned()))
    };
    pairs.iter().map(pair).collect()
}

impl Topics {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        match self {
            Topics::List(list) => list.run(),
            Topics::Describe(describe) => describe.run(),
            Topics::Create(create) => create.run(),
            Topics::Alter(alter) => alter.run(),
            Topics::Delete(delete) => delete.run(),
            Topics::AddPartitions(add) => add.run(),
            Topics::Trim(trim) => trim.run(),
            Topics::Watch(watch) => watch.run(),
            Topics::Export(export) => export.run(),
            Topics::Import(import) => import.run(),
        }
    }
}

impl List {
    fn run(&self) -> anyhow::Result<()> {
        let rows = |client: &mut Blocking| {
            let cluster = block_on(client.describe(None))?;
            let shown = cluster.topics.values();
            let shown = shown.filter(|topic| self.internal || !topic.is_internal);
            Ok(shown.map(|topic| listed(topic)).collect())
        };
        self.question.show(&LIST, rows)
    }
}

fn listed(topic: &Topic) -> Row {
    let troubled = topic.partitions.iter().filter(|partition| {
        partition.leader.is_none() || partition.in_sync.len() < partition.replicas.len()
    });
    let replicas = topic.partitions.first();
    vec![
        json!(&*topic.name),
        json!(topic.partitions.len()),
        json!(replicas.map_or(0, |first| first.replicas.len())),
        json!(Some(troubled.count()).filter(|count| *count > 0)),
    ]
}

impl Describe {
    fn run(&self) -> anyhow::Result<()> {
        let question = &self.question;
        match self.configs {
            true => question.show(&CONFIGS, |client| self.configs(client)),
            false => question.show(&PARTITIONS, |client| self.partitions(client)),
        }
    }

    fn configs(&self, client: &mut Blocking) -> anyhow::Result<Vec<Row>> {
        // Some brokers answer for topics that are not there.
        block_on(client.topic(&self.topic))?;
        let entries = block_on(client.configs(&self.topic))?.into_iter();
        let entries = entries.filter(|entry| self.all || entry.is_own);
        let rows =
            entries.map(|entry| vec![json!(entry.name), json!(entry.value), json!(entry.is_own)]);
        Ok(rows.collect())
    }

    fn partitions(&self, client: &mut Blocking) -> anyhow::Result<Vec<Row>> {
        let topic = block_on(client.topic(&self.topic))?;
        let bounds = block_on(client.bounds(&topic))?;
        // A broker may not tell.
        let sizes = block_on(client.sizes()).unwrap_or_default();
        let rows = topic.partitions.iter().map(|partition| {
            // Who has no leader has nobody who could say.
            let bounds = bounds.get(&partition.index);
            vec![
                json!(partition.index),
                json!(partition.leader),
                json!(partition.leader_epoch),
                json!(partition.replicas),
                json!(partition.in_sync),
                json!(bounds.map(|(first, _)| first)),
                json!(bounds.map(|(_, next)| next)),
                json!(sizes.get(&(Arc::clone(&topic.name), partition.index))),
            ]
        });
        Ok(rows.collect())
    }
}

impl Create {
    fn run(&self) -> anyhow::Result<()> {
        const ALREADY_EXISTS: i16 = 36;
        let topic = NewTopic {
            name: self.topic.clone(),
            partitions: self.partitions,
            replicas: self.replicas,
            configs: pairs(&self.config)?,
        };
        self.question.change(&self.topic, |target| {
            match block_on(target.connect()?.create_topic(&topic, self.dry_run)) {
                Err(error) if self.if_not_exists && error.code() == Some(ALREADY_EXISTS) => {
                    Ok(false)
                }
                done => Ok(done.map(|()| !self.dry_run)?),
            }
        })
    }
}

impl Alter {
    fn run(&self) -> anyhow::Result<()> {
        let set = pairs(&self.config)?.into_iter();
        let set = set.map(|(key, value)| ConfigChange::Set(key, value));
        let reset = self.reset.iter().cloned().map(ConfigChange::Reset);
        let changes: Vec<_> = set.chain(reset).collect();
        self.question.change(&self.topic, |target| {
            let mut client = target.connect()?;
            block_on(client.alter_configs(&self.topic, &changes, self.dry_run))?;
            Ok(!self.dry_run)
        })
    }
}

impl Delete {
    fn run(&self) -> anyhow::Result<()> {
        let rows = |client: &mut Blocking| {
            let row = |name: &String| {
                let topic = block_on(client.topic(name))?;
                let bounds = block_on(client.bounds(&topic))?;
                let records = bounds.values().map(|(first, next)| next - first);
                Ok(vec![
                    json!(name),
                    json!(topic.partitions.len()),
                    json!(records.sum::<i64>()),
                ])
            };
            self.topics.iter().map(row).collect()
        };
        let Some(mut client) = self.question.answer(&DELETED, rows)? else {
            return Ok(());
        };
        if self.execute.is_meant() {
            for name in &self.topics {
                block_on(client.delete_topic(name))?;
            }
        }
        Ok(())
    }
}

impl AddPartitions {
    fn run(&self) -> anyhow::Result<()> {
        if self.count < 1 {
            return Err(Usage("a topic never has fewer partitions than before".to_owned()).into());
        }
        self.question.change(&self.topic, |target| {
            let mut client = target.connect()?;
            let now = block_on(client.topic(&self.topic))?.partitions.len();
            let count = i32::try_from(now)
                .unwrap_or(i32::MAX)
                .saturating_add(self.count);
            block_on(client.add_partitions(&self.topic, count, self.dry_run))?;
            Ok(!self.dry_run)
        })
    }
}

impl Trim {
    /// Partitions that have something before that place: their index, first offset, and the place.
    fn changes(&self) -> anyhow::Result<Vec<(i32, i64, i64)>> {
        let place = match Range::parse(&self.before, &Zoned::now())? {
            Range {
                from: OffsetSpec::AfterStart(_),
                ..
            } => return Err(Usage("--before takes no +N".to_owned()).into()),
            Range { from, to: None } => from,
            Range { .. } => {
                return Err(Usage("--before takes one place, no range".to_owned()).into());
            }
        };
        let wanted: Vec<i32> = self.partition.into_iter().collect();
        let client = self.question.target.connect()?;
        let mut reading = Reading::begin(client, &self.topic, &wanted, false)?;
        let places = reading.places(place)?.into_iter();
        Ok(places.filter(|(_, first, below)| below > first).collect())
    }

    fn run(&self) -> anyhow::Result<()> {
        let mut changes = Vec::new();
        let rows = |_: &mut Blocking| {
            changes = self.changes()?;
            let rows = changes.iter().map(|(partition, first, below)| {
                vec![
                    json!(self.topic),
                    json!(partition),
                    json!(first),
                    json!(below),
                ]
            });
            Ok(rows.collect())
        };
        let Some(mut client) = self.question.answer(&TRIMMED, rows)? else {
            return Ok(());
        };
        if !changes.is_empty() && self.execute.is_meant() {
            for (partition, _, below) in changes {
                block_on(client.trim(&self.topic, partition, below))?;
            }
        }
        Ok(())
    }
}

impl Watch {
    /// The offsets of the next records, of a topic's partitions together.
    fn ends(&self, client: &mut Blocking) -> anyhow::Result<BTreeMap<Arc<str>, i64>> {
        let names: Vec<&str> = self.topics.iter().map(String::as_str).collect();
        let wanted = Some(names.as_slice()).filter(|names| !names.is_empty());
        let cluster = block_on(client.describe(wanted))?;
        let topics = cluster.topics.values().filter(|topic| !topic.is_internal);
        let end = |topic: &Arc<Topic>| {
            if topic.error != 0 {
                // It says which, and why.
                block_on(client.topic(&topic.name))?;
            }
            let bounds = block_on(client.bounds(topic))?;
            Ok((
                Arc::clone(&topic.name),
                bounds.values().map(|(_, next)| next).sum(),
            ))
        };
        topics.map(end).collect()
    }

    fn run(&self) -> anyhow::Result<()> {
        if self.count != Some(1) {
            self.question.may_repeat()?;
        }
        let mut before = BTreeMap::new();
        let mut second = |client: &mut Blocking| {
            if before.is_empty() {
                before = self.ends(client)?;
            }
            std::thread::sleep(Duration::from_secs(1));
            let now = self.ends(client)?;
            let come = |topic, next: &i64| next - before.get(topic).unwrap_or(&0);
            let rows = now
                .iter()
                .map(|(topic, next)| vec![json!(&**topic), json!(come(topic, next)), json!(next)]);
            let rows = rows.collect();
            before = now;
            Ok(rows)
        };
        let Some(mut client) = self.question.answer(&RATES, &mut second)? else {
            return Ok(());
        };
        for _ in 1..self.count.unwrap_or(u64::MAX) {
            let rows = second(&mut client)?;
            self.question.print(&RATES, rows)?;
        }
        Ok(())
    }
}
