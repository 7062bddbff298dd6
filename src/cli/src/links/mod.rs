//! `links`: the commands that copy another cluster's topics, and move its applications to this
//! cluster. The brokers do the copying. These commands only send requests through [`Link`] and poll
//! its status.
//!
//! - A *link* lives on the destination cluster, and copies topics from another cluster, its
//!   *source*.
//! - A *mirror* is the read-only copy of one topic.
//! - To *promote* a mirror is to make it a writable topic.
//! - A *switchover* promotes mirrors without losing records. Meanwhile, the source's topics are
//!   *frozen*, which means read-only.
//! - A *failover* promotes mirrors when the source is gone.

mod create;
mod failover;
mod link;
mod one_way;
mod reversal;
mod source;
mod switchover;
mod verify;

use anyhow::ensure;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tailwater_metadata::link::{
    LinkAction, LinkConfig, LinkStatus, Pattern, TopicState, TopicStatus,
};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{counted, notice};

pub(crate) use self::create::warn_of_unenforced_acls;
use self::link::{Link, link_names, names_in};
pub(crate) use self::source::SourceUnreachable;
use crate::dry_run::{Execute, report_change};
use crate::output::ClusterArgs;

/// The `links` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Links {
    /// Start mirroring topics and group offsets from an Apache Kafka or Tailwater cluster
    Create(create::Create),
    /// List the links with their lag and errors
    #[command(alias = "ls")]
    List(ClusterArgs),
    /// Show the settings of a link
    Describe(LinkArgs),
    /// Show the state, lag and errors of each topic of a link
    Status(LinkArgs),
    /// Change the settings of a link
    Alter(create::Alter),
    /// Stop mirroring until `resume`. The mirrors stay read-only
    Pause(LinkArgs),
    /// Continue mirroring
    Resume(LinkArgs),
    /// Compare the mirrors with their source, batch by batch
    Verify(verify::Verify),
    /// Make the mirrors writable without losing records. If the source is a Tailwater cluster, it
    /// then mirrors this cluster
    Switchover(switchover::Switchover),
    /// Make the mirrors writable without the source, and report what may be missing
    Failover(failover::Failover),
    /// Make a source writable again after its destination was lost during a switchover
    Unfreeze {
        #[command(flatten)]
        link: LinkArgs,
        #[command(flatten)]
        execute: Execute,
    },
    /// Delete a link that has no mirrors left. Promoted topics are kept
    Delete {
        #[command(flatten)]
        link: LinkArgs,
        #[command(flatten)]
        execute: Execute,
    },
}

/// The `migrate` subcommand, which is another spelling of `links create`.
#[derive(Debug, Subcommand)]
pub(crate) enum Migrate {
    /// Start mirroring topics and group offsets from Apache Kafka, like `links create`
    FromKafka(create::Migration),
}

/// A link and the cluster that has it.
#[derive(Debug, Clone, Args)]
pub(crate) struct LinkArgs {
    /// Link name
    #[arg(value_name = "LINK")]
    link: String,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

/// The option that limits a command to some topics of a link.
#[derive(Debug, Args)]
struct TopicSelection {
    /// Only these topics: comma-separated names, or a regular expression that matches whole names,
    /// as in this cluster [default: all]
    #[arg(long, value_name = "REGEX")]
    topics: Option<Pattern>,
}

const LIST_COLUMNS: [Column; 6] = [
    Column("link", "link name"),
    Column("source", "bootstrap servers of the source cluster"),
    Column(
        "state",
        "mirroring, idle (it has no mirrors), switching, paused, failing or unknown",
    ),
    Column("mirrors", "number of topics that are read-only copies"),
    Column("lag", "number of offsets not yet copied, if known"),
    Column("message", "the first error or warning"),
];

const SETTING_COLUMNS: [Column; 2] = [
    Column("config", "key, as in a file for `apply`"),
    Column("value", "value of the setting"),
];

const STATUS_COLUMNS: [Column; 6] = [
    Column("topic", "topic name; empty in a row about the whole link"),
    Column(
        "state",
        "following, paused, held, rejected, promoting, promoted or frozen; failing for the whole \
         link",
    ),
    Column("partitions", "local partition count"),
    Column(
        "lag",
        "number of offsets not yet copied, as of the source's last response",
    ),
    Column(
        "lag_ms",
        "age of the newest copied record while lagging, or time since the source last responded",
    ),
    Column(
        "message",
        "error that prevents copying, or a warning about what was not copied",
    ),
];

impl Links {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        match self {
            Self::Create(create) => create.run(),
            Self::List(cluster_args) => cluster_args.show(&LIST_COLUMNS, list_rows),
            Self::Describe(args) => args.show(&SETTING_COLUMNS, |link| {
                let configs = link.configs()?.into_iter();
                Ok(configs
                    .map(|(key, value)| vec![json!(key), json!(value)])
                    .collect())
            }),
            Self::Status(args) => {
                args.show(&STATUS_COLUMNS, |link| Ok(status_rows(&link.status()?)))
            }
            Self::Alter(alter) => alter.run(),
            Self::Pause(args) => args.change(|link| set_paused(link, true)),
            Self::Resume(args) => args.change(|link| set_paused(link, false)),
            Self::Verify(verify) => verify.run(),
            Self::Switchover(switchover) => switchover.run(),
            Self::Failover(failover) => failover.run(),
            Self::Unfreeze { link, execute } => link.change(|link| unfreeze(link, *execute)),
            Self::Delete { link, execute } => link.change(|link| delete(link, *execute)),
        }
    }
}

impl LinkArgs {
    fn show(
        &self,
        columns: &[Column],
        rows: impl FnOnce(&mut Link<'_>) -> anyhow::Result<Vec<Row>>,
    ) -> anyhow::Result<()> {
        self.cluster_args.show(columns, |client| {
            rows(&mut Link::existing(client, &self.link)?)
        })
    }

    fn change(
        &self,
        change: impl FnOnce(&mut Link<'_>) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        self.cluster_args.change(&self.link, |target| {
            change(&mut Link::existing(&mut target.connect()?, &self.link)?)
        })
    }
}

impl TopicSelection {
    /// Returns the selected topics. Fails if no topic is selected, or if a named topic is not in
    /// the link.
    fn of(&self, status: &LinkStatus) -> anyhow::Result<Vec<TopicStatus>> {
        let link = &status.link;
        let mut topics = status.topics.clone();
        if let Some(pattern) = &self.topics {
            topics.retain(|topic| pattern.matches(&topic.topic));
            for name in pattern.names() {
                ensure!(
                    status.topic(name).is_some(),
                    "link {link} has no topic {name}; use its name in this cluster, with any prefix"
                );
            }
        }
        ensure!(
            !topics.is_empty(),
            "no topic is selected: see `tailwater links status {link}`"
        );
        Ok(topics)
    }
}

fn list_rows(client: &mut BlockingClient) -> anyhow::Result<Vec<Row>> {
    let mut rows = Vec::new();
    for name in link_names(client)? {
        let mut link = Link {
            client: &mut *client,
            name: &name,
        };
        let status = match link.status() {
            Ok(status) => status,
            Err(error) => {
                rows.push(unknown_row(&name, &error));
                continue;
            }
        };
        rows.push(vec![
            json!(name),
            json!(status.source),
            json!(status.summary().name()),
            json!(status.mirrors().count()),
            json!(status.lag_records()),
            json!(status.first_message()),
        ]);
    }
    Ok(rows)
}

/// Returns the row of a link whose status could not be read.
fn unknown_row(link: &str, error: &anyhow::Error) -> Row {
    vec![
        json!(link),
        Value::Null,
        json!("unknown"),
        Value::Null,
        Value::Null,
        json!(format!("{error:#}")),
    ]
}

/// Prints a link's source and its *notes*, which are warnings about what it does not copy. Returns
/// a row for each problem of the whole link, and then a row for each topic.
fn status_rows(status: &LinkStatus) -> Vec<Row> {
    match status.groups {
        _ if status.paused => notice!("source {}; the link is paused", status.source),
        Some(groups) => {
            let age_s = status.groups_age_ms.map(|age_ms| age_ms.div_ceil(1000));
            let age = age_s.map_or(String::new(), |age_s| format!(", as of {age_s} s ago"));
            notice!(
                "source {}; groups synchronized: {groups}{age}",
                status.source
            );
        }
        None => notice!("source {}", status.source),
    }
    print_notes(status);

    // Show the groups' problem only if it differs from the link's problem.
    let mut problems = Vec::from_iter(&status.problem);
    if status.groups_problem != status.problem {
        problems.extend(&status.groups_problem);
    }
    let problems = problems.into_iter().map(|problem| {
        vec![
            Value::Null,
            json!("failing"),
            Value::Null,
            Value::Null,
            Value::Null,
            json!(problem),
        ]
    });

    let topics = status.topics.iter().map(|topic| {
        vec![
            json!(topic.topic),
            json!(topic.state),
            json!(topic.partitions.len()),
            // With a problem, a lag of 0 is unknown, because the source may have grown since its
            // last response.
            json!(
                topic
                    .lag_records()
                    .filter(|lag| *lag > 0 || topic.problem.is_none())
            ),
            json!(topic.lag_ms()),
            json!(topic.problem.as_ref().or(topic.note.as_ref())),
        ]
    });
    problems.chain(topics).collect()
}

/// Prints what the link does not mirror.
fn print_notes(status: &LinkStatus) {
    for note in &status.notes {
        notice!("warning: {note}");
    }
}

/// Prints the topics' errors and warnings.
fn print_topic_warnings(topics: &[TopicStatus]) {
    for topic in topics {
        for message in topic.problem.iter().chain(&topic.note) {
            notice!("warning: {}: {message}", topic.topic);
        }
    }
}

/// Prints what a command has promoted, given the status of its topics before the promotion.
fn report_promotion(before: &[TopicStatus], is_dry_run: bool) {
    let earlier = names_in(before, &[TopicState::Promoted]).len();
    if earlier > 0 {
        notice!("{} had already been promoted", counted(earlier, "topic"));
    }
    if earlier < before.len() {
        let count = counted(before.len() - earlier, "topic");
        report_change(is_dry_run, &format!("promoted {count}"));
    }
}

fn set_paused(link: &mut Link<'_>, is_paused: bool) -> anyhow::Result<bool> {
    let was_paused = LinkConfig::parse(&link.configs()?)?.is_paused;
    link.set([("paused".to_owned(), is_paused.to_string())].into(), false)?;
    notice!(
        "{} link {}",
        if is_paused { "paused" } else { "resumed" },
        link.name
    );
    Ok(was_paused != is_paused)
}

fn unfreeze(link: &mut Link<'_>, execute: Execute) -> anyhow::Result<bool> {
    let frozen = names_in(&link.status()?.topics, &[TopicState::Frozen]);
    if frozen.is_empty() {
        notice!("link {} has no frozen topics", link.name);
        return Ok(false);
    }

    let count = counted(frozen.len(), "topic");
    notice!(
        "warning: if the destination has promoted its copies of {count}, both clusters will \
         accept writes; if it is running, use `tailwater links switchover --cancel` there instead"
    );
    if !execute.is_confirmed() {
        return Ok(false);
    }
    link.perform(&LinkAction::Unfreeze(frozen))?;
    notice!("made {count} writable");
    Ok(true)
}

fn delete(link: &mut Link<'_>, execute: Execute) -> anyhow::Result<bool> {
    // Validate the deletion first, so that a dry run reports what would prevent it.
    link.delete(true)?;
    if !execute.is_confirmed() {
        return Ok(false);
    }
    link.delete(false)?;
    notice!("deleted link {}", link.name);
    Ok(true)
}
