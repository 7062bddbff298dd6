//! `groups`: lists, describes, resets and deletes consumer groups, and shows their lag.
//!
//! [`Groups::run`] dispatches to one type per subcommand. `delete` first prints what it would
//! remove, and applies the change only with `--execute`. `reset` and `delete-offsets` are in the
//! module `group_offsets`. Share groups have their own columns, which are in the module
//! `share_groups`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use tailwater_client::{
    Committed, Consumer, Group, Lag, Listed, OffsetLookup, OffsetQuery, TopicPartition, block_on,
    now_ms,
};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;
use tailwater_terminal::table::{Column, Row};

use crate::dry_run::Execute;
use crate::group_offsets::{DeleteOffsets, Reset};
use crate::output::ClusterArgs;
use crate::{completions, owners, share_groups, transactions};

/// The `groups` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Groups {
    /// List consumer, share and streams groups
    #[command(alias = "ls")]
    List {
        /// Accepted as in kafka-consumer-groups; the state is always shown
        #[arg(long, hide = true)]
        state: bool,
        /// Only list the groups that this user has created
        #[arg(long, value_name = "USER")]
        owner: Option<String>,
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Show the state, offsets, lag and members of groups
    Describe(Describe),
    /// Show each partition's lag in offsets and seconds, for one group or for all groups
    Lag(ShowLag),
    /// Reset the committed offsets of an inactive consumer group
    #[command(aliases = ["seek", "reset-offsets"])]
    Reset(Reset),
    /// Delete inactive consumer groups and their committed offsets
    Delete(Delete),
    /// Delete a group's committed offsets for topics that it no longer reads
    #[command(alias = "offset-delete")]
    DeleteOffsets(DeleteOffsets),
}

#[derive(Debug, Args)]
pub(crate) struct Describe {
    /// Consumer groups
    #[arg(required_unless_present = "all_groups", add = completions::groups())]
    groups: Vec<String>,
    /// Describe all groups
    #[arg(long, conflicts_with = "groups")]
    all_groups: bool,
    /// Show one row per member instead of one per partition
    #[arg(long)]
    members: bool,
    /// Show one row per group, with its state and member count
    #[arg(long, conflicts_with = "members")]
    state: bool,
    /// Show one row per partition, which is the default
    #[arg(long, hide = true, conflicts_with_all = ["members", "state"])]
    offsets: bool,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ShowLag {
    /// Consumer group [default: all]
    #[arg(add = completions::groups())]
    group: Option<String>,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// Consumer groups to delete
    #[arg(required = true, add = completions::groups())]
    groups: Vec<String>,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const LIST: [Column; 3] = [
    Column("group", "group ID"),
    Column("state", "group state: Stable, Empty, ..."),
    Column(
        "protocol",
        "group protocol: classic, consumer, share or streams",
    ),
];

const GROUP: Column = Column("group", "group ID");

pub(crate) const SKIPPED: Column = Column(
    "skipped",
    "number of offsets that were deleted before the group consumed them",
);

const DESCRIBED: [Column; 10] = [
    GROUP,
    Column("state", "group state: Stable, Empty, ..."),
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("committed_offset", "offset at which the group resumes"),
    Column("log_end_offset", "offset of the next record to be written"),
    Column(
        "lag",
        "number of offsets that remain to be consumed, or null if unknown",
    ),
    SKIPPED,
    Column(
        "client",
        "client ID of the member that is assigned the partition",
    ),
    Column("host", "host of that member"),
];

const MEMBERS: [Column; 7] = [
    GROUP,
    Column("member", "member ID"),
    Column("client", "client ID"),
    Column("host", "client host"),
    Column("partitions", "assigned partitions"),
    Column("state", "group state"),
    Column("assignor", "partition assignment strategy"),
];

const STATE: [Column; 4] = [
    GROUP,
    Column("assignor", "partition assignment strategy"),
    Column("state", "group state: Stable, Empty, ..."),
    Column("members", "member count"),
];

const LAG: [Column; 7] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("committed_offset", "offset at which the group resumes"),
    Column("log_end_offset", "offset of the next record to be written"),
    Column(
        "lag",
        "number of offsets that remain to be consumed, or null if unknown",
    ),
    Column(
        "lag_seconds",
        "age of the oldest unconsumed record, in seconds",
    ),
    SKIPPED,
];

const DELETED: [Column; 3] = [
    Column("group", "group ID"),
    Column("state", "group state; only empty groups can be deleted"),
    Column("partitions", "number of partitions with committed offsets"),
];

/// The offset of a partition in which the group has not committed.
pub(crate) const NO_OFFSET: i64 = -1;

/// Looks up the offset at `when` for each of the partitions. Returns a partition's end offset if no
/// record is that recent.
pub(crate) fn offsets(
    client: &mut BlockingClient,
    partitions: &Committed,
    when: OffsetQuery,
) -> anyhow::Result<Committed> {
    let wanted: Vec<_> = partitions
        .keys()
        .map(|name| OffsetLookup::new(Arc::clone(&name.topic), name.partition, when))
        .collect();
    let found = block_on(client.offsets_or_end(&wanted))?;
    Ok(partitions.keys().cloned().zip(found).collect())
}

/// Returns a partition's lag, or `None` if the committed offset is beyond the end of the log. The
/// log was then truncated or replaced, and the offset says nothing about what the group has read.
pub(crate) fn known_lag(lag: Lag) -> Option<i64> {
    (lag.committed <= lag.end).then(|| lag.offsets())
}

/// Counts the partitions that a consumer group's members have and that are not empty, but whose lag
/// is not in `lags` because the group has not committed there.
pub(crate) fn unmeasured_partitions(
    client: &mut BlockingClient,
    group: &str,
    lags: &BTreeMap<TopicPartition, Lag>,
) -> anyhow::Result<usize> {
    let group = block_on(client.describe_group(group))?;
    if group.is_share_group() {
        return Ok(0);
    }

    let assigned = group.members.into_iter().flat_map(|member| member.assigned);
    let uncommitted: Committed = assigned
        .filter(|partition| !lags.contains_key(partition))
        .map(|partition| (partition, NO_OFFSET))
        .collect();
    let starts = offsets(client, &uncommitted, OffsetQuery::Earliest)?;
    let ends = offsets(client, &uncommitted, OffsetQuery::HighWatermark)?;
    let bounds = starts.values().zip(ends.values());
    Ok(bounds.filter(|(start, end)| start < end).count())
}

/// Lists the groups. Warns if some have no coordinator, because no broker lists those.
fn list_groups(client: &mut BlockingClient) -> anyhow::Result<Vec<Listed>> {
    const OFFSETS_TOPIC: &str = "__consumer_offsets";
    let groups = block_on(client.list_groups())?;
    if block_on(client.fenced_brokers()).is_ok_and(|fenced| !fenced.is_empty()) {
        let cluster = block_on(client.describe(Some(&[OFFSETS_TOPIC])))?;
        let mut partitions = cluster.topics.values().flat_map(|topic| &topic.partitions);
        if partitions.any(|partition| partition.leader.is_none()) {
            notice!("warning: groups may be missing, because {OFFSETS_TOPIC} is partly offline");
        }
    }
    Ok(groups)
}

/// Returns the age in seconds of the oldest unconsumed record, for each partition that has one.
pub(crate) fn lag_seconds(
    client: BlockingClient,
    lag: &BTreeMap<TopicPartition, Lag>,
) -> anyhow::Result<BTreeMap<TopicPartition, f64>> {
    let times = timestamps_at(client, &lagging(lag))?.into_iter();
    let now_ms = now_ms();
    Ok(times
        .filter_map(|(partition, ms)| Some((partition, age_seconds(ms, now_ms)?)))
        .collect())
}

/// Returns the first unconsumed offset of each partition that has a lag.
pub(crate) fn lagging(lag: &BTreeMap<TopicPartition, Lag>) -> Committed {
    let lagging = lag.iter().filter(|(_, lag)| lag.offsets() > 0);
    lagging
        .map(|(partition, lag)| (partition.clone(), lag.committed.max(lag.start)))
        .collect()
}

/// Returns the timestamp in milliseconds of the first record at or after each offset. This fetches
/// one batch per partition.
pub(crate) fn timestamps_at(
    client: BlockingClient,
    offsets: &Committed,
) -> anyhow::Result<BTreeMap<TopicPartition, i64>> {
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
    let mut consumer = Consumer::new(client);
    consumer.reset = Some(OffsetQuery::Earliest);
    Ok(block_on(consumer.timestamps_at(offsets, REQUEST_TIMEOUT))?)
}

/// Returns the age of a record at `now_ms`, unless it has no timestamp.
pub(crate) fn age_seconds(timestamp_ms: i64, now_ms: i64) -> Option<f64> {
    (timestamp_ms > 0).then(|| (now_ms - timestamp_ms).max(0) as f64 / 1000.0)
}

impl Groups {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        match self {
            Groups::List {
                owner,
                cluster_args,
                ..
            } => {
                let rows = |client: &mut BlockingClient| {
                    let groups = match owner {
                        Some(owner) => owners::owned_groups(client, owner)?,
                        None => list_groups(client)?,
                    };
                    let rows = groups.into_iter().map(|group| {
                        vec![json!(group.group), json!(group.state), json!(group.kind)]
                    });
                    Ok(rows.collect())
                };
                cluster_args.show(&LIST, rows)
            }
            Groups::Describe(describe) => describe.run(),
            Groups::Lag(lag) => lag.run(),
            Groups::Reset(reset) => reset.run(),
            Groups::Delete(delete) => delete.run(),
            Groups::DeleteOffsets(delete) => delete.run(),
        }
    }
}

/// Returns the rows of every group. Skips the groups that are not consumer groups, or that were
/// just deleted.
fn rows_of_all_groups(
    client: &mut BlockingClient,
    rows_of: impl Fn(&mut BlockingClient, &str) -> anyhow::Result<Vec<Row>>,
) -> anyhow::Result<Vec<Row>> {
    const GROUP_ID_NOT_FOUND: i16 = 69;
    let code = |error: &anyhow::Error| error.downcast_ref::<tailwater_client::Error>()?.code();
    let mut rows = Vec::new();
    for listed in list_groups(client)? {
        match rows_of(client, &listed.group) {
            Err(error) if code(&error) == Some(GROUP_ID_NOT_FOUND) => {}
            found => rows.extend(found?),
        }
    }
    Ok(rows)
}

fn member_rows(group: &Group) -> Vec<Row> {
    let rows = group.members.iter().map(|member| {
        let partitions = member.assigned.iter();
        let partitions = partitions.map(TopicPartition::to_string);
        vec![
            json!(group.group),
            json!(member.id),
            json!(member.client_id),
            json!(member.host),
            json!(partitions.collect::<Vec<_>>()),
            json!(group.state),
            json!(group.assignor),
        ]
    });
    rows.collect()
}

/// Tells the user if an open transaction hides records that a group has yet to consume.
fn report_open_transactions(
    client: &mut BlockingClient,
    lag: &BTreeMap<TopicPartition, Lag>,
) -> anyhow::Result<()> {
    // Look up the last stable offsets after the high watermarks, so that records that have been
    // written in between do not count as hidden.
    let mut stable_offsets = offsets(client, &lagging(lag), OffsetQuery::Latest)?;
    stable_offsets.retain(|partition, stable| {
        let unconsumed = lag[partition].committed..lag[partition].end;
        unconsumed.contains(stable)
    });
    transactions::report_hidden_records(&stable_offsets);
    Ok(())
}

/// A group's position in its partitions.
struct GroupPartitions {
    /// One row for each partition that is assigned or has a committed offset. A group without such
    /// partitions has one row with only its state.
    rows: Vec<Row>,
    /// The lag of each partition that has a committed offset.
    lags: BTreeMap<TopicPartition, Lag>,
}

fn describe_partitions(
    client: &mut BlockingClient,
    group: &Group,
) -> anyhow::Result<GroupPartitions> {
    let committed = block_on(client.committed(&group.group))?;

    let mut share_lag = BTreeMap::new();
    if group.is_share_group() {
        notice!(
            "{} is a share group; describe it alone to see its deliveries and dead letters",
            group.group
        );
        share_lag = block_on(client.lag(&group.group))?;
    }

    // Find the member that each partition is assigned to, and include assigned partitions that have
    // no committed offset yet. Only the keys of `partitions` are used.
    let mut owners = BTreeMap::new();
    for member in &group.members {
        owners.extend(member.assigned.iter().map(|partition| (partition, member)));
    }
    let mut partitions = committed.clone();
    partitions.extend(
        owners
            .keys()
            .map(|partition| ((*partition).clone(), NO_OFFSET)),
    );

    let starts = offsets(client, &committed, OffsetQuery::Earliest)?;
    let mut rows = Vec::new();
    let mut lags = BTreeMap::new();
    for (partition, end) in offsets(client, &partitions, OffsetQuery::HighWatermark)? {
        let committed = committed.get(&partition).copied();
        let owner = owners.get(&partition);

        // A share group finishes records out of order. The finished records after its start offset
        // do not count as lag.
        let finished = share_lag.get(&partition).map_or(0, |lag| lag.finished);
        let lag = committed.map(|committed| Lag {
            committed,
            finished,
            start: starts[&partition],
            end,
        });
        rows.push(vec![
            json!(group.group),
            json!(group.state),
            json!(&*partition.topic),
            json!(partition.partition),
            json!(committed),
            json!(end),
            json!(lag.and_then(known_lag)),
            json!(lag.map(Lag::skipped)),
            json!(owner.map(|member| &member.client_id)),
            json!(owner.map(|member| member.host.trim_start_matches('/'))),
        ]);
        lags.extend(lag.map(|lag| (partition, lag)));
    }

    if rows.is_empty() {
        let mut row = vec![json!(group.group), json!(group.state)];
        row.resize(DESCRIBED.len(), json!(null));
        rows.push(row);
    }
    Ok(GroupPartitions { rows, lags })
}

impl Describe {
    /// Returns the named groups if all of them are share groups and their offsets are to be shown.
    /// Returns `None` if the command is to print the ordinary columns instead.
    fn share_groups(&self) -> anyhow::Result<Option<Vec<Group>>> {
        if self.state || self.members || self.all_groups || self.cluster_args.output.is_help() {
            return Ok(None);
        }

        let mut client = self.cluster_args.connect()?;
        let mut groups = Vec::new();
        for name in &self.groups {
            let group = block_on(client.describe_group(name))?;
            if !group.is_share_group() {
                return Ok(None);
            }
            groups.push(group);
        }
        Ok(Some(groups))
    }

    fn rows(&self, client: &mut BlockingClient, name: &str) -> anyhow::Result<Vec<Row>> {
        let group = block_on(client.describe_group(name))?;
        if self.state {
            return Ok(vec![vec![
                json!(group.group),
                json!(group.assignor),
                json!(group.state),
                json!(group.members.len()),
            ]]);
        }

        if self.offsets || !self.members {
            let partitions = describe_partitions(client, &group)?;
            if !self.all_groups {
                report_open_transactions(client, &partitions.lags)?;
            }
            return Ok(partitions.rows);
        }

        if group.members.is_empty() {
            notice!("group {name} has no members; its state is {}", group.state);
        }
        Ok(member_rows(&group))
    }

    fn run(&self) -> anyhow::Result<()> {
        if let Some(groups) = self.share_groups()? {
            return self.cluster_args.show(&share_groups::COLUMNS, |client| {
                let mut rows = Vec::new();
                for group in &groups {
                    rows.extend(share_groups::rows(client, group)?);
                }
                Ok(rows)
            });
        }

        let columns: &[Column] = if self.state {
            &STATE
        } else if self.members {
            &MEMBERS
        } else {
            &DESCRIBED
        };

        self.cluster_args.show(columns, |client| {
            if self.all_groups {
                return rows_of_all_groups(client, |client, name| self.rows(client, name));
            }
            let mut rows = Vec::new();
            for name in &self.groups {
                rows.extend(self.rows(client, name)?);
            }
            Ok(rows)
        })
    }
}

impl ShowLag {
    /// Returns a group's rows. Each row starts with the group's name if all groups are shown.
    fn rows(&self, client: &mut BlockingClient, name: &str) -> anyhow::Result<Vec<Row>> {
        let lag = block_on(client.lag(name))?;
        if lag.is_empty() {
            // This fails if the group does not exist.
            block_on(client.describe_group(name))?;
        }

        // The age of the oldest unconsumed record takes a fetch, so look it up only if there is a
        // lag.
        let lag_seconds = if lag.values().any(|lag| lag.offsets() > 0) {
            lag_seconds(self.cluster_args.target.connect()?, &lag)?
        } else {
            BTreeMap::new()
        };

        let rows = lag.iter().map(|(topic_partition, lag)| {
            let group = self.group.is_none().then(|| json!(name));
            let cells = [
                json!(&*topic_partition.topic),
                json!(topic_partition.partition),
                json!(lag.committed),
                json!(lag.end),
                json!(known_lag(*lag)),
                json!(lag_seconds.get(topic_partition)),
                json!(lag.skipped()),
            ];
            group.into_iter().chain(cells).collect()
        });
        Ok(rows.collect())
    }

    fn run(&self) -> anyhow::Result<()> {
        if let Some(name) = &self.group {
            return self
                .cluster_args
                .show(&LAG, |client| self.rows(client, name));
        }
        let columns: Vec<Column> = [GROUP].into_iter().chain(LAG).collect();
        self.cluster_args.show(&columns, |client| {
            rows_of_all_groups(client, |client, name| self.rows(client, name))
        })
    }
}

impl Delete {
    fn run(&self) -> anyhow::Result<()> {
        let rows = |client: &mut BlockingClient| {
            let row = |name: &String| {
                let state = block_on(client.describe_group(name))?.state;
                let committed = block_on(client.committed(name))?;
                share_groups::warn_of_pending_dead_letters(client, name, &committed);
                Ok(vec![json!(name), json!(state), json!(committed.len())])
            };
            self.groups.iter().map(row).collect()
        };
        let Some(mut client) = self.cluster_args.query(&DELETED, rows)? else {
            return Ok(());
        };

        if self.execute.is_confirmed() {
            for name in &self.groups {
                block_on(client.delete_group(name))?;
                notice!("deleted group {name}");
            }
        }
        Ok(())
    }
}
