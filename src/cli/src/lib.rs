//! The client commands. They work with any broker that implements the Kafka protocol.
//!
//! [`augment`] adds the commands to the program's argument parser, and [`run`] dispatches to the
//! module of the selected command. A command returns an error instead of printing it. [`finish`]
//! prints that error with a hint on how to fix it, and chooses the exit code.
//!
//! Results go to standard output and everything else to standard error. Exit codes: 0 success, 1
//! request rejected or problem found, 2 usage error, 3 no response in time, 4 differences found by
//! `apply --diff`. An interrupted command terminates by the signal, which shells report as 130.
//!
//! ```
//! use tailwater_cli::{augment, run};
//!
//! let matches = augment(clap::Command::new("tailwater")).get_matches_from(["tailwater", "bench", "--list"]);
//! assert_eq!(run(&matches, augment, None)?, 0);
//! # Ok::<(), clap::Error>(())
//! ```

#![allow(clippy::disallowed_methods, reason = "commands run outside the shards")]
// Commands print text from brokers and other clients: use `notice!` and `TerminalSafe`, which
// escape it.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod acls;
mod admin_api;
mod analytics;
mod apply;
mod bench;
mod bundle;
mod check;
mod cluster;
mod completions;
mod configs;
mod connections;
mod consume;
mod deadline;
mod deleted_topics;
mod demo_data;
mod dlq;
mod dry_run;
mod escapes;
mod export;
mod fleet;
mod group_offsets;
mod groups;
mod info;
mod interrupt;
mod json;
mod latency;
mod links;
mod log_level;
mod nodes;
mod offset_range;
mod offsets;
mod output;
mod output_file;
mod owners;
mod produce;
mod profile_import;
mod profiles;
mod quotas;
mod record_part;
mod registry;
mod schema_file;
mod schemas;
mod service_url;
mod shard_moves;
mod share_groups;
mod shell;
mod shell_history;
mod spellings;
mod times;
mod tokens;
mod tool_properties;
mod top;
mod topic_changes;
mod topic_description;
mod topics;
mod transactions;
mod unoptimized;
mod users;

use std::io::ErrorKind;

use clap::{ArgMatches, FromArgMatches as _, Subcommand};
use tailwater_analytics_api::AnalyticsError;
use tailwater_client::Error;
use tailwater_schema::RegistryError;
use tailwater_terminal::{Usage, notice};

pub use crate::analytics::TransformLoader;
pub use apply::{ApplyScope, apply_remote_file, apply_within};
pub use bench::producer_connections;
pub use check::UNKNOWN;
pub use cluster::{
    Confirmation, FeatureLevels, Snapshot, advance_moves, is_cordoned, raise_feature_level,
    set_cordoned,
};
pub use completions::complete;
pub use demo_data::{create_demo_jobs, produce_demo_orders};
pub use spellings::{canonical_arguments, with_advice};

/// Kafka's UNKNOWN_TOPIC_OR_PARTITION error code.
const TOPIC_UNKNOWN: i16 = 3;

/// Exit code when a request is rejected or a problem is found.
const FAILURE: u8 = 1;
const USAGE_ERROR: u8 = 2;
const NO_RESPONSE: u8 = 3;
/// Exit code of `apply --diff` when the cluster differs from the file, and of `bench --baseline`
/// when the results have become worse.
const DIFFERS: u8 = 4;

/// A Kafka-compatible broker with predictable tail latency
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the cluster's brokers
    Info(info::Info),
    /// Show the health of a cluster, move replicas, and add or remove nodes
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// List, describe, create, alter, delete, export and import topics
    #[command(subcommand, alias = "topic")]
    Topics(topics::Topics),
    /// List, describe, reset and delete consumer, share and streams groups
    #[command(subcommand, aliases = ["group", "consumer-groups"])]
    Groups(groups::Groups),
    /// Describe and change the configuration of brokers, topics and groups
    #[command(subcommand)]
    Configs(configs::Configs),
    /// List, describe and abort transactions, and find hanging ones
    #[command(subcommand, aliases = ["transaction", "txn"])]
    Transactions(transactions::Transactions),
    /// List, print, register, check and delete the schemas in a schema registry
    #[command(alias = "schema")]
    Schemas(schemas::Schemas),
    /// Make topics, configurations, ACLs, quotas, links, schemas and jobs match a YAML file, or
    /// export such a file
    Apply(apply::Apply),
    /// Produce records from an argument, standard input, a file or a template
    Produce(produce::Produce),
    /// Consume and print records from topics
    Consume(consume::Consume),
    /// Run an SQL query on topics
    #[command(alias = "sql")]
    Query(analytics::Query),
    /// Find records by words, fields or meaning, through an index
    Search(analytics::Search),
    /// Manage the jobs that write topics to Iceberg, Delta Lake or Parquet tables
    #[command(alias = "sink")]
    Sinks(analytics::Jobs<analytics::SinkOptions>),
    /// Manage the jobs that index topics for search
    #[command(alias = "index")]
    Indexes(analytics::Jobs<analytics::IndexOptions>),
    /// Manage change data capture, which copies PostgreSQL, MySQL or MariaDB tables and their
    /// changes to topics
    Cdc(analytics::Jobs<analytics::CdcOptions>),
    /// Manage built-in connectors and those of a Kafka Connect cluster
    #[command(alias = "connector")]
    Connectors(analytics::Connectors),
    /// Manage pipelines between topics, databases, files, HTTP and lake tables
    #[command(alias = "pipeline")]
    Pipelines(analytics::Jobs<analytics::PipelineOptions>),
    /// Manage the jobs that filter, change or route records with jq or WebAssembly
    #[command(alias = "transform")]
    Transforms(analytics::Jobs<analytics::TransformOptions>),
    /// Manage materialized views, which keep the result of an SQL query up to date
    #[command(alias = "view")]
    Views(analytics::Jobs<analytics::ViewOptions>),
    /// Show the jobs, topics, groups and tables upstream and downstream of a topic
    Lineage(analytics::Lineage),
    /// Replay the records of a dead-letter topic
    #[command(subcommand)]
    Dlq(dlq::Dlq),
    /// Show live throughput and latency by shard, stage, topic, partition, client or group, or the
    /// latest moves between shards
    Top(top::Top),
    /// Measure throughput and latency with a predefined workload, on a temporary topic
    #[command(alias = "benchmark")]
    Bench(bench::Bench),
    /// Show request latency broken down by stage
    Latency(latency::Latency),
    /// List client connections with their traffic and memory use
    Connections(connections::Connections),
    /// List partitions with their throughput, size and slow requests
    Partitions(top::Partitions),
    /// Show or change the log levels of running brokers
    LogLevel(log_level::LogLevel),
    /// Write diagnostics for a bug report to a file
    Bundle(bundle::Bundle),
    /// Check lag, latency, disk usage or readiness, with Nagios exit codes
    Check {
        #[command(subcommand)]
        check: check::Check,
        #[command(flatten)]
        args: check::CheckArgs,
        #[command(flatten)]
        output: output::Output,
    },
    /// List, add and remove SASL users
    #[command(subcommand, alias = "user")]
    Users(users::Users),
    /// List, add and remove ACLs
    #[command(subcommand, alias = "acl")]
    Acls(acls::Acls),
    /// List and set quotas for users, client IDs and IP addresses
    #[command(subcommand, alias = "quota")]
    Quotas(quotas::Quotas),
    /// List, create and expire delegation tokens
    #[command(subcommand, alias = "token")]
    Tokens(tokens::Tokens),
    /// Mirror topics from another cluster, and switch or fail over to the mirrors
    #[command(subcommand, alias = "link")]
    Links(links::Links),
    /// Copy topics from another cluster through a link. See also `tailwater links`
    #[command(subcommand, hide = true)]
    Migrate(links::Migrate),
    /// Enroll, list, configure and revoke edge sites
    #[command(subcommand)]
    Fleet(fleet::Fleet),
    /// Manage named connection profiles
    Profile {
        #[command(subcommand)]
        profile: profiles::Profile,
        #[command(flatten)]
        output: output::Output,
    },
    /// Run commands in an interactive shell
    Shell(shell::Shell),
    /// List the commands that `tailwater shell` has saved, oldest first
    #[command(hide = true)]
    History(shell_history::History),
    /// Print a shell completion script
    Completions(completions::Completions),
}

/// The broker is unreachable or did not respond in time.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoResponse(pub(crate) String);

/// Returns whether the error means that the reader of standard output has closed the pipe.
fn is_closed_pipe(error: &anyhow::Error) -> bool {
    let is_broken_pipe = error
        .chain()
        .filter_map(|cause| cause.downcast_ref::<std::io::Error>())
        .any(|error| error.kind() == ErrorKind::BrokenPipe);

    // A broken pipe inside a client error is a lost broker connection, not standard output.
    is_broken_pipe && error.downcast_ref::<Error>().is_none()
}

/// Returns the exit code for a command's error, according to the error's type.
fn exit_code(error: &anyhow::Error) -> u8 {
    match error.downcast_ref::<Error>() {
        Some(error) if error.is_connection_failure() => NO_RESPONSE,
        Some(Error::Usage(_)) => USAGE_ERROR,
        Some(_) => FAILURE,
        None if error.downcast_ref::<Usage>().is_some() => USAGE_ERROR,
        None if error.downcast_ref::<NoResponse>().is_some() => NO_RESPONSE,
        None if matches!(error.downcast_ref(), Some(RegistryError::Unreachable(_))) => NO_RESPONSE,
        None if matches!(error.downcast_ref(), Some(AnalyticsError::Unreachable(_))) => NO_RESPONSE,
        None if error.downcast_ref::<apply::Differs>().is_some() => DIFFERS,
        None if error.is::<bench::Regression>() => DIFFERS,
        None => FAILURE,
    }
}

/// Adds the client commands to `root`.
pub fn augment(root: clap::Command) -> clap::Command {
    Command::augment_subcommands(root)
}

/// Runs the subcommand in `matches` and returns its exit code.
///
/// `completed` builds the set of commands that `shell` offers for tab completion. `load_transform`
/// is the engine of `transforms test`, or `None` in a build without that engine.
///
/// # Errors
/// The subcommand is not one that [`augment`] added.
pub fn run(
    matches: &ArgMatches,
    completed: fn(clap::Command) -> clap::Command,
    load_transform: Option<TransformLoader>,
) -> Result<u8, clap::Error> {
    let done = match &Command::from_arg_matches(matches)? {
        Command::Info(info) => info.run(),
        Command::Cluster(cluster) => cluster.run(),
        Command::Topics(topics) => topics.run(),
        Command::Groups(groups) => groups.run(),
        Command::Configs(configs) => configs.run(),
        Command::Transactions(transactions) => transactions.run(),
        Command::Schemas(schemas) => schemas.run(),
        Command::Apply(apply) => apply.run(),
        Command::Produce(produce) => produce.run(),
        Command::Consume(consume) => consume.run(),
        Command::Query(query) => query.run(),
        Command::Search(search) => search.run(),
        // The closure runs the subcommands that only this kind of job has. Sinks and indexes have
        // none, so their closures match on an empty enum.
        Command::Sinks(sinks) => sinks.run(|none| match *none {}),
        Command::Indexes(indexes) => indexes.run(|none| match *none {}),
        Command::Transforms(transforms) => {
            transforms.run(|action| action.run(transforms, load_transform))
        }
        Command::Connectors(connectors) => connectors.run(),
        Command::Cdc(captures) => captures.run(|action| action.run(captures)),
        Command::Pipelines(pipelines) => pipelines.run(|action| action.run(pipelines)),
        Command::Views(views) => views.run(|action| action.run(views)),
        Command::Lineage(lineage) => lineage.run(),
        Command::Dlq(dlq::Dlq::Replay(replay)) => replay.run(),
        Command::Top(top) => top.run(),
        Command::Bench(bench) => bench.run(),
        Command::Latency(latency) => latency.run(),
        Command::Connections(connections) => connections.run(),
        Command::Partitions(partitions) => partitions.run(),
        Command::LogLevel(log_level) => log_level.run(),
        Command::Bundle(bundle) => bundle.run(),
        // `check` returns Nagios exit codes, so its result bypasses `finish`.
        Command::Check {
            check,
            args,
            output,
        } => return Ok(check.run(args, output)),
        Command::Users(users) => users.run(),
        Command::Acls(acls) => acls.run(),
        Command::Quotas(quotas) => quotas.run(),
        Command::Tokens(tokens) => tokens.run(),
        Command::Links(links) => links.run(),
        Command::Migrate(links::Migrate::FromKafka(migration)) => migration.run(),
        Command::Fleet(fleet) => fleet.run(),
        Command::Profile { profile, output } => profile.run(output),
        Command::Shell(shell) => shell.run(completed),
        Command::History(history) => history.run(),
        Command::Completions(completions) => completions.run(),
    };

    Ok(finish(done))
}

/// Prints a command's error, if any, and returns its exit code.
pub fn finish(done: anyhow::Result<()>) -> u8 {
    match done {
        Ok(()) => 0,
        // The reader, such as `head`, has all the output it wants.
        Err(error) if is_closed_pipe(&error) => 0,
        Err(error) => {
            notice!("tailwater: {error:#}");
            if let Some(step) = hint(&error) {
                notice!("  {step}");
            }
            exit_code(&error)
        }
    }
}

/// Returns a hint on how to fix the error, if one is known.
fn hint(error: &anyhow::Error) -> Option<&'static str> {
    const NOT_JOINED: &str = "check the broker's log; a cluster node accepts clients only once it \
                              has joined the cluster, which needs a majority of the voters, or \
                              all of them for a new cluster";

    // Errors of the schema registry, the analytics service and links have their own hints. The
    // parameter type of each `hint` function selects the error type to downcast to.
    if let Some(error) = error.downcast_ref() {
        return registry::hint(error);
    }
    if let Some(error) = error.downcast_ref() {
        return analytics::hint(error);
    }
    if error.is::<links::SourceUnreachable>() {
        return Some(
            "check --from, and that the source is running; for TLS or SASL, pass --from-config \
             FILE, because only the brokers read the link's --secret",
        );
    }

    // The client may have tried several brokers. Prefer the error of a broker that was reachable,
    // because that error says more about the cause.
    let attempts = error.downcast_ref::<Error>()?.attempts();
    let error = attempts.min_by_key(|error| matches!(error, Error::Unreachable { .. }))?;

    let step = match error {
        Error::TimedOut { .. } => NOT_JOINED,
        Error::TlsHandshake { reason, .. } if reason.kind() == ErrorKind::TimedOut => NOT_JOINED,
        // The standard library has no `ErrorKind` for a failed name lookup.
        Error::Unreachable { reason, .. } if reason.to_string().contains("failed to lookup") => {
            "check the host name, or select another broker with -b HOST:PORT"
        }
        Error::Unreachable { .. } => {
            "start a broker with `tailwater serve`, or select another one with -b HOST:PORT"
        }
        Error::AdvertisedUnreachable { .. } => {
            "if it is running, the broker must advertise an address that clients can reach: set \
             --advertise (advertised.listeners in Kafka)"
        }
        Error::NotKafka { .. } => {
            "check the port; if it requires TLS, use -X security.protocol=SASL_SSL or a client \
             properties file (-F FILE)"
        }
        Error::SaslRequired { .. } => {
            "set security.protocol=SASL_SSL (SASL_PLAINTEXT without TLS), sasl.mechanism, \
             sasl.username and sasl.password, with -X KEY=VALUE or in a client properties file (-F \
             FILE)"
        }
        Error::TlsHandshake { .. } => {
            "check the CA (ssl.truststore.location or ssl.ca.location), that the broker's \
             certificate has this host name, and the client certificate (ssl.keystore.location) if \
             one is required; if the listener does not use TLS, set security.protocol=PLAINTEXT \
             (SASL_PLAINTEXT with SASL)"
        }
        _ => return error_code_hint(error),
    };

    Some(step)
}

/// Returns a hint for an error code in a broker's response.
fn error_code_hint(error: &Error) -> Option<&'static str> {
    const NO_LEADER: i16 = 5;
    const REQUEST_TIMED_OUT: i16 = 7;
    const MESSAGE_TOO_LARGE: i16 = 10;
    const INVALID_TOPIC: i16 = 17;
    const ILLEGAL_SASL_STATE: i16 = 34;
    const TOPIC_EXISTS: i16 = 36;
    const INVALID_CONFIG: i16 = 40;
    const INVALID_REQUEST: i16 = 42;
    const SECURITY_DISABLED: i16 = 54;
    const STORAGE_ERROR: i16 = 56;
    const SASL_AUTHENTICATION_FAILED: i16 = 58;
    const GROUP_UNKNOWN: i16 = 69;
    const OFFSET_NOT_AVAILABLE: i16 = 78;
    const GROUP_MAX_SIZE_REACHED: i16 = 81;
    const TRANSACTIONAL_ID_UNKNOWN: i16 = 105;

    let step = match error.code() {
        Some(TOPIC_UNKNOWN) => "list the existing topics with `tailwater topics list`",
        Some(NO_LEADER) => {
            "check the partition leaders with `tailwater topics describe`, or select other \
                 partitions with -p"
        }
        Some(REQUEST_TIMED_OUT) => {
            "the request may still take effect; `tailwater cluster status` shows whether the \
                 controller or a replica is missing"
        }
        Some(SASL_AUTHENTICATION_FAILED) => {
            "check the credentials (with AWS_MSK_IAM, also the IAM policy); the broker's log has \
             the reason"
        }
        Some(ILLEGAL_SASL_STATE) => {
            "set security.protocol=PLAINTEXT (SSL with TLS), or select a SASL listener with -b \
                 HOST:PORT"
        }
        Some(INVALID_TOPIC) => {
            "a topic name has 1 to 249 ASCII letters, digits, `.`, `_` or `-`; only brokers \
                 write to internal topics such as __consumer_offsets"
        }
        Some(MESSAGE_TOO_LARGE) => {
            "raise the limit with `tailwater configs set max.message.bytes=BYTES --topic TOPIC`"
        }
        Some(STORAGE_ERROR) => {
            "the broker cannot use its disk or its bucket for this partition; its log has the \
                 reason"
        }
        Some(OFFSET_NOT_AVAILABLE) => {
            "the end of the log is unknown; see `tailwater cluster status`, or read with \
                 `tailwater consume --from-beginning --follow`"
        }
        Some(TOPIC_EXISTS) => "use `tailwater topics alter` to change the existing topic",
        Some(GROUP_UNKNOWN) => "list the existing groups with `tailwater groups list`",
        Some(GROUP_MAX_SIZE_REACHED) => {
            "the group is full, or this user's share of the coordinator's memory is; an \
                 administrator can see which with `tailwater users usage`"
        }
        Some(TRANSACTIONAL_ID_UNKNOWN) => "list the known IDs with `tailwater transactions list`",
        Some(INVALID_CONFIG | INVALID_REQUEST) => config_hint(&error.to_string())?,
        Some(SECURITY_DISABLED) => {
            "ACLs need an authorizer: start the broker with --secure, or set \
                 authorizer.class.name"
        }
        _ if error.is_unauthorized() => {
            "an administrator can grant the permission with `tailwater acls allow`"
        }
        _ => return None,
    };

    Some(step)
}

/// Returns a hint for a rejected configuration. These errors differ only in Kafka's message.
fn config_hint(message: &str) -> Option<&'static str> {
    const RETENTION_HINT: &str = "set log.retention.ms instead, which can change at runtime";

    // Each entry is a fragment of Kafka's message and the hint for that message.
    const HINTS: [(&str, &str); 9] = [
        (
            "Not a number of type",
            "give a plain number in the key's unit, such as retention.ms=86400000 for one day",
        ),
        (
            "Unknown topic config name",
            "list the keys with `tailwater configs describe --all --topic TOPIC`, for any existing \
             topic",
        ),
        ("log.retention.hours", RETENTION_HINT),
        ("log.retention.minutes", RETENTION_HINT),
        (
            "Cannot update these configs dynamically",
            "a topic's key needs --topic, as in `tailwater configs set KEY=VALUE --topic TOPIC`; a \
             static broker key can be set only at startup",
        ),
        (
            "invalid to disable remote storage",
            "pass each KEY=VALUE separately, without the comma, in the same command",
        ),
        (
            "Tiered Storage functionality is disabled",
            "start every broker with --remote-storage URL (remote.log.storage.system.enable in \
             Kafka)",
        ),
        (
            "only supports topics with cleanup.policy=delete",
            "a topic cannot be both compacted and tiered; with --remote-storage, compacted topics \
             are backed up anyway",
        ),
        (
            "When `remote.log.copy.disable` is set",
            "set local.retention.ms=-2 and local.retention.bytes=-2 in the same command",
        ),
    ];

    let found = HINTS.iter().find(|(text, _)| message.contains(text));
    found.map(|(_, hint)| *hint)
}
