//! Defines and dispatches the commands that every build of the binary has: `serve`, `doctor`,
//! `tune`, `keys`, `config` and `verify`.
//!
//! The binary calls [`augment`] to define the commands, and [`run`] after parsing. The flags of
//! `serve`, which `doctor` and `tune` also accept, are generated from the configuration keys. The
//! parameter `service_keys` holds the additional keys of the optional services, such as the console
//! and the schema registry.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args as _, Command, FromArgMatches as _, value_parser};
use tailwater_settings::client::Target;
use tailwater_settings::{CommandLine, Key, example};

use crate::encryption::{KeyArgs, KeysCommand};
use crate::report_format::{ReportFormat, print_output};
use crate::tune::{ProducerCounter, Tune};
use crate::{boot, doctor, verify, verify_bucket};

/// Adds the commands to `root`.
pub fn augment(root: Command, service_keys: &'static [Key]) -> Command {
    let serve = Command::new("serve").about("Run the broker");
    root.subcommand(with_serve_flags(serve, service_keys))
        .subcommand(doctor_command(service_keys))
        .subcommand(tune_command(service_keys))
        .subcommand(KeysCommand::command())
        .subcommand(
            Command::new("config")
                .about("Print an example configuration file with all keys and their defaults")
                .arg(
                    Arg::new("example")
                        .long("example")
                        .action(ArgAction::SetTrue)
                        .required(true)
                        .help("Print the example"),
                ),
        )
        .subcommand(verify_command())
}

/// Adds the flags of a command that runs a broker.
pub fn with_serve_flags(command: Command, service_keys: &'static [Key]) -> Command {
    // Add `-c` only here, because it is a topic's configuration in `tune`.
    let add_short_alias = |flag: Arg| match flag.get_id().as_str() {
        "config" => flag.short_alias('c'),
        _ => flag,
    };
    CommandLine::augment(command, service_keys).mut_args(add_short_alias)
}

/// Runs the command `name`. Returns `None` if the caller must run the command itself, which is the
/// case for `serve` and for any command that this module does not define.
///
/// `count_producers` is for `tune --like`. A usage error exits the process.
pub fn run(
    name: &str,
    matches: &ArgMatches,
    service_keys: &'static [Key],
    count_producers: Option<ProducerCounter>,
) -> Option<anyhow::Result<()>> {
    Some(match name {
        "config" => {
            print_output(&example(service_keys, boot::kafka_keys()));
            Ok(())
        }
        "doctor" => doctor::doctor(
            &CommandLine::of(matches, service_keys),
            is_json(matches),
            matches.get_one("command-config").map(PathBuf::as_path),
        ),
        "tune" => Tune::from_arg_matches(matches)
            .unwrap_or_else(|error| error.exit())
            .run(&CommandLine::of(matches, service_keys), count_producers),
        "keys" => KeysCommand::of(matches)
            .unwrap_or_else(|error| error.exit())
            .run(),
        "verify" => run_verify(matches),
        _ => return None,
    })
}

fn is_json(matches: &ArgMatches) -> bool {
    ReportFormat::from_arg_matches(matches)
        .unwrap_or_else(|error| error.exit())
        .is_json()
}

fn doctor_command(service_keys: &'static [Key]) -> Command {
    let about = "Check this host against the given broker settings and suggest fixes, without \
                 changing anything";
    let client = Arg::new("command-config")
        .short('F')
        .long("command-config")
        .value_name("FILE")
        .value_parser(value_parser!(PathBuf))
        .help(
            "Client properties file; also checks the SCRAM iteration counts on the running broker",
        );

    CommandLine::augment(
        ReportFormat::augment_args(Command::new("doctor"))
            .about(about)
            .arg(client),
        service_keys,
    )
}

fn tune_command(service_keys: &'static [Key]) -> Command {
    let about = "Find the best settings for this host and a workload, by experiments on scratch \
                 brokers. Saturates the disk, so stop the broker first";
    CommandLine::augment(
        Tune::augment_args(Command::new("tune")).about(about),
        service_keys,
    )
}

fn verify_command() -> Command {
    let command = ReportFormat::augment_args(KeyArgs::augment_args(Command::new("verify")));
    Target::augment_args(command)
        .about("Verify the checksums and indexes of a data directory (offline) or a bucket")
        .mut_arg("bootstrap", |arg| {
            arg.help(
                "Brokers of the cluster that uses the bucket, to check that diskless topics lack \
                 no acknowledged records",
            )
        })
        .arg(
            Arg::new("dir")
                .required(true)
                .value_name("DIR|URL")
                .value_parser(value_parser!(PathBuf))
                .help("Data directory, or the URL given to --remote-storage"),
        )
        .arg(
            Arg::new("wal-dir")
                .long("wal-dir")
                .value_name("DIR")
                .value_parser(value_parser!(PathBuf))
                .help("WAL directory, if it is outside the data directory"),
        )
        .arg(
            Arg::new("cluster-id")
                .long("cluster-id")
                .value_name("ID")
                .allow_hyphen_values(true)
                .value_parser(crate::remote_storage::parse_cluster_id)
                .help("Cluster to verify, if the bucket has several"),
        )
}

fn run_verify(matches: &ArgMatches) -> anyhow::Result<()> {
    let dir: PathBuf = matches.get_one("dir").cloned().expect("clap requires it");
    let wal_dir: Option<PathBuf> = matches.get_one("wal-dir").cloned();
    let cluster_id: Option<uuid::Uuid> = matches.get_one("cluster-id").copied();
    let keys = KeyArgs::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    let target = Target::from_arg_matches(matches).unwrap_or_else(|error| error.exit());

    // Report flags that do not fit the argument as a usage error, which exits the process.
    let conflict = |message| {
        verify_command()
            .error(clap::error::ErrorKind::ArgumentConflict, message)
            .exit()
    };

    // An argument that contains `://` is a bucket's URL. Anything else is a data directory.
    match dir.to_str().filter(|text| text.contains("://")) {
        Some(_) if wal_dir.is_some() => conflict("--wal-dir applies only to a data directory"),
        Some(url) => verify_bucket::verify(url, cluster_id, &keys, target, is_json(matches)),
        None if target.is_explicit() => {
            conflict("options that name a cluster, such as -b, apply only to a bucket URL")
        }
        None if cluster_id.is_some() => conflict("--cluster-id applies only to a bucket URL"),
        None => verify::verify(&dir, wal_dir.as_deref(), &keys, is_json(matches)),
    }
}
