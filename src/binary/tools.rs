//! The command line of a build with the `tools` feature. This *edition* of the binary adds the
//! client commands, the demo playground and the *services*, such as the console, which run in their
//! own process.
//!
//! The parent module calls three functions. [`augment`] defines the additional commands, [`parse`]
//! also accepts the spellings of Kafka's tools and of `rpk`, and [`run`] passes each command to its
//! implementation.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, ArgMatches, Args as _, Command, FromArgMatches as _, value_parser};
use tailwater_cli::{self as cli, Confirmation, canonical_arguments, with_advice};
use tailwater_node::{ProducerCounter, Quickstart, Recover, Restore};
use tailwater_service_host::{command as services, is_memory_short};
use tailwater_settings::CommandLine;

use super::serve::serve;
use super::{command, finish, playground_cluster, reference, service_keys};
use crate::catalog;

/// In the services process, glibc gives each allocation of at least this size its own mapping, so
/// that freeing it returns the memory to the kernel.
///
/// The services' memory limit counts resident memory, so freed buffers must not stay in the heap.
/// Smaller buffers, such as most record batches, are allocated too often for a mapping each.
const SERVICES_MMAP_THRESHOLD_BYTES: i32 = 1 << 20;
/// How often the services process returns the free pages of its heap to the kernel.
const SERVICES_TRIM_INTERVAL: Duration = Duration::from_secs(10);
/// The same while its memory is short. Free pages count as used, and can be the only cause.
const SERVICES_SHORT_TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// The function with which client commands load a transform. Only `analytics` provides one.
#[cfg(feature = "analytics")]
const LOAD_TRANSFORM: Option<cli::TransformLoader> = Some(tailwater_analytics::load_transform);
#[cfg(not(feature = "analytics"))]
const LOAD_TRANSFORM: Option<cli::TransformLoader> = None;

/// The function with which `tune --like` asks the brokers' admin APIs for their connections.
pub(super) const COUNT_PRODUCERS: Option<ProducerCounter> = Some(cli::producer_connections);

/// Adds this edition's commands and flags to those of the node.
pub(super) fn augment(root: Command) -> Command {
    with_shell_commands(root)
        .subcommand(services::definition(catalog()))
        .subcommand(reference::definition())
        .mut_subcommand("serve", with_playground_flags)
}

/// Adds the commands for which `tailwater shell` offers completion.
fn with_shell_commands(root: Command) -> Command {
    let restore = Restore::augment_args(Command::new("restore"))
        .about("Restore a broker, a cluster or one topic from a bucket");
    let quickstart = Quickstart::augment_args(Command::new("quickstart")).about(
        "Set up a first broker: answer a few questions, check the host and write a configuration \
         file",
    );

    // `cluster` is a client command, but `cluster recover` works on a stopped node and is
    // implemented by `tailwater_node`, so it is attached here.
    let recover = Confirmation::augment_args(Recover::augment_args(Command::new("recover")))
        .about("Form a new quorum from one stopped node, after most voters have lost their disks");
    let add_recover = |command: Command| match command.get_name() {
        "cluster" => command.subcommand(recover.clone()),
        _ => command,
    };

    cli::augment(root)
        .mut_subcommands(add_recover)
        .subcommands([restore, quickstart])
}

/// Adds `--playground` and `--nodes` to the `serve` command.
fn with_playground_flags(command: Command) -> Command {
    const PLAYGROUND_CONFLICTS: [&str; 3] = ["data-dir", "in-memory", "secure"];

    let command = command.arg(
        Arg::new("playground")
            .long("playground")
            .action(ArgAction::SetTrue)
            .conflicts_with_all(PLAYGROUND_CONFLICTS)
            .help("Run with generated demo data in a temporary directory that is deleted on exit"),
    );

    command.arg(
        Arg::new("nodes")
            .long("nodes")
            .value_name("N")
            .value_parser(value_parser!(u16).range(1..=9))
            .requires("playground")
            // clap does not enforce `requires` when a flag that conflicts with the required flag
            // is present, so reject those flags here too.
            .conflicts_with_all(PLAYGROUND_CONFLICTS)
            .conflicts_with_all([
                "node-id",
                "rack",
                "voters",
                "advertise",
                "cluster-listen",
                "cluster-advertise",
                "wal-dir",
                "admin-tls",
            ])
            .help(
                "With --playground, run a cluster of this many local processes, to try failover. \
                 Their ports count up from those of --listen and --admin",
            ),
    )
}

/// Parses the process arguments. Exits after printing completions, the help, the version or a usage
/// error.
pub(super) fn parse() -> ArgMatches {
    // If the shell has called this program for completions, print them and exit.
    cli::complete(command);

    // Rewrite the spellings of other tools, such as `topics --create --topic t`, to `topics create
    // t`.
    let mut command = command();
    let arguments = canonical_arguments(&command, std::env::args_os().collect());

    let is_check = arguments.get(1).is_some_and(|name| name == "check");
    match command.try_get_matches_from_mut(arguments) {
        Ok(matches) => matches,
        // `tailwater check` exits with the statuses of a monitoring plug-in. Report its usage
        // errors as UNKNOWN, because monitoring systems would read clap's exit status 2 as
        // CRITICAL.
        Err(error) if error.use_stderr() && is_check => {
            let _ = error.print();
            std::process::exit(cli::UNKNOWN.into())
        }
        Err(error) => with_advice(&command, error).exit(),
    }
}

/// Runs `serve`, or a command that [`augment`] added.
pub(super) fn run(matches: &ArgMatches) -> Result<ExitCode, clap::Error> {
    let (name, sub_matches) = matches.subcommand().expect("clap requires a subcommand");

    // The other subcommands of `cluster` are client commands, which the last arm below runs.
    if name == "cluster"
        && let Some(recover_matches) = sub_matches.subcommand_matches("recover")
    {
        let recover = Recover::from_arg_matches(recover_matches)?;
        let confirmation = Confirmation::from_arg_matches(recover_matches)?;
        let result = recover.run(|steps| confirmation.confirm(steps));
        return Ok(cli::finish(result).into());
    }

    let exit_code = match name {
        "serve" => finish(run_serve(sub_matches)),
        "services" => {
            // The hidden flag `--worker` marks a worker process that a service has started. Only
            // the main services process has its allocator tuned here.
            if !sub_matches.contains_id("worker") {
                keep_returning_freed_memory();
            }
            let result = services::run(catalog(), sub_matches, tailwater_node::settings);
            finish(result.map_err(anyhow::Error::from))
        }
        "reference" => finish(reference::write(sub_matches)),
        "restore" => {
            let restore = Restore::from_arg_matches(sub_matches)?;
            cli::finish(restore.run()).into()
        }
        "quickstart" => {
            let quickstart = Quickstart::from_arg_matches(sub_matches)?;
            cli::finish(quickstart.run(service_keys())).into()
        }
        _ => cli::run(matches, with_shell_commands, LOAD_TRANSFORM)?.into(),
    };
    Ok(exit_code)
}

/// Runs a playground cluster if `--nodes` asks for several nodes, and a single broker otherwise.
fn run_serve(matches: &ArgMatches) -> anyhow::Result<()> {
    let line = CommandLine::of(matches, service_keys());
    match matches.get_one::<u16>("nodes") {
        Some(&node_count) if node_count > 1 => playground_cluster::run(line, node_count),
        _ => serve(line, matches.get_flag("playground")),
    }
}

/// Keeps the resident memory of the services process close to what it has allocated.
fn keep_returning_freed_memory() {
    tailwater_shards::set_malloc_thresholds(SERVICES_MMAP_THRESHOLD_BYTES);
    std::thread::spawn(|| {
        let mut trimmed_at = Instant::now();
        loop {
            std::thread::sleep(SERVICES_SHORT_TRIM_INTERVAL);
            if trimmed_at.elapsed() >= SERVICES_TRIM_INTERVAL || is_memory_short() {
                tailwater_shards::trim_malloc_arenas();
                trimmed_at = Instant::now();
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        let words = ["tailwater"].into_iter().chain(line.split_whitespace());
        words.map(OsString::from).collect()
    }

    #[test]
    fn every_service_is_listed_under_its_name_and_has_an_address() {
        for service in catalog().built {
            let name = service.name();
            assert!(catalog().names.contains(&name), "{name}");
            let address = service_keys().iter().find(|key| key.name == name);
            assert!(address.is_some_and(|key| key.default.is_some()), "{name}");
            for key in service.keys() {
                // The analytics service also has Kafka Connect's API.
                let prefix = key.name.split('-').next();
                let is_connect = name == "analytics" && prefix == Some("connect");
                assert!(prefix == Some(name) || is_connect, "{}", key.name);
            }
        }
    }

    #[test]
    fn rewrites_to_the_canonical_form() {
        let root = command();
        for (typed, canonical) in [
            (
                "-b h --format=json topic -Xa=b ls",
                "topics list -b h --format=json -Xa=b",
            ),
            ("topics --topic t --create", "topics create t"),
            (
                "topics --alter --topic=t --delete k",
                "topics alter t --delete k",
            ),
            ("topic -b h produce --topic t v", "produce t -b h v"),
            ("security user ls", "users list"),
            ("groups --delete --group a --group b", "groups delete a b"),
            ("groups reset g --topic t", "groups reset g --topic t"),
            ("groups delete g --group -y", "groups delete g --group -y"),
            ("produce t -- --topic x", "produce t -- --topic x"),
            ("--no-color topic ls", "topics list --no-color"),
            ("consume t -f", "consume t --follow"),
            ("consume -f --topic t", "consume t --follow"),
            ("consume t -f -%s -n 1", "consume t -f -%s -n 1"),
            ("consume t -f --sample=1%", "consume t --follow --sample=1%"),
            ("produce t -f", "produce t -f"),
            (
                "consume t --show-keys",
                "consume t --property=print.key=true",
            ),
            ("link ls", "links list"),
            ("-P prod topic ls", "topics list -P prod"),
            (
                "topics alter t --retention-ms -1 --dry-run",
                "topics alter t --config retention.ms=-1 --dry-run",
            ),
            (
                "topics create --retention-ms=5 t",
                "topics create --config retention.ms=5 t",
            ),
            (
                "topics alter t --retention-ms --dry-run",
                "topics alter t --config --dry-run",
            ),
            (
                "topics list --retention-ms 5",
                "topics list --retention-ms 5",
            ),
            ("serve --generate-config", "config --example"),
            ("topics -b", "topics -b"),
            ("", ""),
        ] {
            assert_eq!(
                canonical_arguments(&root, words(typed)),
                words(canonical),
                "{typed}"
            );
        }
    }

    /// Parses a line as [`parse`] does.
    fn parse_line(line: &str) -> Result<ArgMatches, clap::Error> {
        let mut root = command();
        let arguments = canonical_arguments(&root, words(line));
        let result = root.try_get_matches_from_mut(arguments);
        result.map_err(|error| with_advice(&root, error))
    }

    #[test]
    fn spellings_of_other_brokers_have_the_same_effect() {
        for (typed, canonical) in [
            ("benchmark --list", "bench --list"),
            ("info -P prod", "info --profile prod"),
            ("-Pprod info", "info --profile prod"),
            ("sink stop lake", "sinks pause lake"),
            ("sink start lake", "sinks resume lake"),
            ("query --output-format csv q", "query --format csv q"),
            (
                "serve -c f --listen-addr h:1 --http-addr h:2",
                "serve --config f --listen h:1 --admin h:2",
            ),
        ] {
            assert_eq!(
                parse_line(typed).unwrap(),
                parse_line(canonical).unwrap(),
                "{typed}"
            );
        }
    }

    #[test]
    fn error_of_an_unsupported_flag_gives_the_right_form() {
        for (line, advice) in [
            ("serve --seed-nodes h:1", "--voters 1@h1:9093"),
            ("serve --seeds=h:1", "--voters 1@h1:9093"),
            (
                "topics --describe --unavailable-partitions",
                "cluster status",
            ),
            ("serve --shard 2", "--shards"),
        ] {
            let message = parse_line(line).unwrap_err().to_string();
            assert!(message.contains(advice), "{message}");
        }
    }

    #[test]
    fn accepts_everyday_kafka_and_rpk_invocations() {
        for line in [
            "topics --bootstrap-server h --create --topic t --partitions 3 --replication-factor 1 \
             --config a=b --if-not-exists",
            "topics --list --exclude-internal --command-config f",
            "topics --alter --topic t --partitions 6",
            "consume --bootstrap-server h --topic t --from-beginning --max-messages 1 --group g \
             --consumer.config f",
            "produce --broker-list h --topic t --producer-property client.id=c \
             --request-required-acks -1",
            "consumer-groups --describe --all-groups --members",
            "groups --reset-offsets --group g --all-topics --to-earliest --dry-run",
            "groups --reset-offsets --group g --topic t --shift-by -2 --execute",
            "configs --entity-type brokers --entity-default --alter --add-config a=b",
            "configs --describe --entity-type topics --entity-name t --all",
            "acls --add --allow-principal User:a --operation Read --topic t \
             --resource-pattern-type PREFIXED",
            "acls --remove --allow-principal User:a --consumer --topic t --group g",
            "acls --list --topic t",
            "transactions --bootstrap-server h describe --transactional-id x",
            "transactions abort --topic t --partition 0 --start-offset 5",
            "--brokers h topic create t -p 3 -r 1 --topic-config a=b",
            "topic alter-config t --set a=b --delete c",
            "topic add-partitions t --num 2",
            "topic trim-prefix t --offset 5 --partitions 0 --no-confirm",
            "topic consume t --offset start --num 1 -g g",
            "group seek g --to start --topics a,b",
            "cluster info -X brokers=h",
            "cluster health",
            "topic create a b -p 3",
            "topic delete a b",
            "groups --list --state",
            "consume --topic t --property print.key=true --formatter-property key.separator=:",
            "produce --topic t --property parse.key=true --reader-property key.separator=:",
            "groups --describe --group g --state",
            "groups --describe --group g --offsets",
            "cluster config get k",
            "cluster txn list",
            "security acl create --allow-principal a --operation read,write --topic t",
            "acl user create a -p env:P",
            "--admin h --format json latency produce",
            "-b h apply export",
        ] {
            if let Err(error) = parse_line(line) {
                panic!("{line}: {error}");
            }
        }
    }
}
