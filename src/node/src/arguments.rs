//! Command-line parsing for `serve`, `shadow`, `config --example`, `verify` and `doctor`. The flags of `serve`,
//! which `doctor` also accepts, are generated from the key table in `settings`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use crate::encryption::{KeyArgs, KeysCommand};
use crate::settings::{CommandLine, KEYS, Key, SWITCH};
use crate::version::version;

/// The parsed command.
#[derive(Debug)]
pub(crate) enum Action {
    /// Run the broker.
    Serve {
        /// The broker's settings.
        line: CommandLine,
        /// Whether to use a temporary data directory with demo data.
        playground: bool,
        /// Whether to generate a CA and an admin user, and require TLS and SASL.
        secure: bool,
    },
    /// Run a cluster of local processes, with demo data in a temporary directory.
    #[cfg(feature = "tools")]
    PlaygroundCluster {
        /// The settings of all nodes.
        line: CommandLine,
        /// The number of nodes.
        nodes: u16,
    },
    /// Run the broker and copy topics from another cluster.
    #[cfg(feature = "tools")]
    Shadow {
        /// The broker's settings.
        line: CommandLine,
        /// Whether `--secure` was given.
        secure: bool,
        /// The source cluster and the topics to copy.
        source: Box<crate::commands::Source>,
    },
    /// Run services, such as the web console.
    #[cfg(feature = "tools")]
    Services(Box<crate::services::ServicesCommand>),
    /// Print the commented configuration file.
    ConfigExample,
    /// Check a data directory offline.
    Verify {
        /// The data directory.
        dir: PathBuf,
        /// The WAL directory, if it is outside the data directory.
        wal_dir: Option<PathBuf>,
        /// The master keys, if the data is encrypted.
        keys: KeyArgs,
    },
    /// Check a bucket.
    VerifyBucket {
        /// The bucket's URL.
        url: String,
        /// The cluster to check, if the bucket has several.
        cluster_id: Option<uuid::Uuid>,
        /// The master keys, if the objects are encrypted.
        keys: KeyArgs,
    },
    /// Generate or rotate the master key.
    Keys(KeysCommand),
    /// Check the host against the given broker settings.
    Doctor {
        /// The broker's settings.
        line: CommandLine,
        /// Whether `--secure` was given.
        secure: bool,
        /// Whether to print JSON.
        json: bool,
        /// A client properties file for querying the running broker's SCRAM credentials.
        client: Option<PathBuf>,
    },
    /// Run a client command against a cluster.
    #[cfg(feature = "tools")]
    Client(Box<crate::commands::Command>),
}

/// Parses the arguments. `--help`, `--version` and usage errors are returned as clap errors.
pub(crate) fn parse(arguments: impl Iterator<Item = OsString>) -> Result<Action, clap::Error> {
    let command = command();
    #[cfg(feature = "tools")]
    let arguments = crate::commands::canonical_arguments(&command, arguments.collect());
    let matches = command.try_get_matches_from(arguments)?;
    Ok(match matches.subcommand() {
        Some(("config", _)) => Action::ConfigExample,
        Some(("verify", of)) => verify_action(of)?,
        Some(("keys", of)) => Action::Keys(KeysCommand::of(of)?),
        Some(("doctor", of)) => Action::Doctor {
            line: command_line(of),
            secure: of.get_flag("secure"),
            json: of.get_flag("json"),
            client: of.get_one::<PathBuf>("command-config").cloned(),
        },
        #[cfg(feature = "tools")]
        Some(("serve", of)) if of.get_one::<u16>("nodes") > Some(&1) => Action::PlaygroundCluster {
            line: command_line(of),
            nodes: *of.get_one("nodes").expect("the guard saw it"),
        },
        Some(("serve", of)) => Action::Serve {
            line: command_line(of),
            playground: cfg!(feature = "tools") && of.get_flag("playground"),
            secure: of.get_flag("secure"),
        },
        #[cfg(feature = "tools")]
        Some(("shadow", of)) if of.subcommand().is_none() => Action::Shadow {
            line: command_line(of),
            secure: of.get_flag("secure"),
            source: clap::FromArgMatches::from_arg_matches(of)?,
        },
        #[cfg(feature = "tools")]
        Some(("services", of)) => {
            Action::Services(Box::new(crate::services::ServicesCommand::of(of)?))
        }
        #[cfg(feature = "tools")]
        Some(_) => {
            let command =
                <crate::commands::Command as clap::FromArgMatches>::from_arg_matches(&matches)?;
            Action::Client(Box::new(command))
        }
        #[cfg(not(feature = "tools"))]
        Some((other, _)) => unreachable!("clap accepted the unknown subcommand {other}"),
        None => unreachable!("clap requires a subcommand"),
    })
}

/// Returns whether the arguments select the `check` command.
#[cfg(feature = "tools")]
pub(crate) fn is_check(arguments: impl Iterator<Item = OsString>) -> bool {
    let arguments = crate::commands::canonical_arguments(&command(), arguments.collect());
    arguments.get(1).is_some_and(|name| name == "check")
}

pub(crate) fn command() -> Command {
    let command = Command::new("tailwater")
        .about("A Kafka-compatible broker with predictable tail latency")
        .version(version())
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(serve())
        .subcommand(doctor())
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
        .subcommand(verify_command());
    #[cfg(feature = "tools")]
    let command = <crate::commands::Command as clap::Subcommand>::augment_subcommands(command)
        .subcommand(crate::services::command())
        .mut_subcommand("shadow", shadow);
    command
}

/// Lets `shadow`, when run without a subcommand, accept the flags of `serve` and the flags that describe the source
/// cluster.
#[cfg(feature = "tools")]
fn shadow(command: Command) -> Command {
    let command = <crate::commands::Source as clap::Args>::augment_args(command);
    with_settings(command.next_help_heading("Broker options"))
        .arg(secure())
        .subcommand_required(false)
        .subcommand_negates_reqs(true)
        .args_conflicts_with_subcommands(true)
}

fn secure() -> Arg {
    Arg::new("secure")
        .long("secure")
        .action(ArgAction::SetTrue)
        .help("Require TLS and SASL authentication. The first startup generates certificates, an admin user and client configuration files in the data directory")
}

fn serve() -> Command {
    let command = with_settings(Command::new("serve").about("Run the broker")).arg(secure());
    #[cfg(feature = "tools")]
    let command = command.arg(
        Arg::new("playground")
            .long("playground")
            .action(ArgAction::SetTrue)
            .conflicts_with_all(["data-dir", "in-memory", "secure"])
            .help("Run with generated demo data in a temporary directory that is deleted on exit"),
    );
    #[cfg(feature = "tools")]
    let command = command.arg(
        Arg::new("nodes")
            .long("nodes")
            .value_name("N")
            .value_parser(value_parser!(u16).range(1..=9))
            .requires("playground")
            .conflicts_with_all([
                "node-id", "rack", "voters", "advertise", "cluster-listen", "cluster-advertise", "wal-dir", "admin-tls",
            ])
            .help("With --playground, run a cluster of this many local processes, to try failover. Their ports count up from those of --listen and --admin"),
    );
    command
}

fn doctor() -> Command {
    let about = "Check this host against the given broker settings and suggest fixes, without changing anything";
    let json = Arg::new("json")
        .long("json")
        .action(ArgAction::SetTrue)
        .help("Print the results as JSON");
    let client = Arg::new("command-config")
        .short('F')
        .long("command-config")
        .value_name("FILE")
        .value_parser(value_parser!(PathBuf))
        .help(
            "Client properties file; also checks the SCRAM iteration counts on the running broker",
        );
    with_settings(
        Command::new("doctor")
            .about(about)
            .arg(secure())
            .arg(json)
            .arg(client),
    )
}

/// Adds `--config`, `--set` and one flag per configuration key.
fn with_settings(command: Command) -> Command {
    let command = command
        .arg(
            Arg::new("config")
                .long("config")
                .value_name("FILE")
                .value_parser(value_parser!(PathBuf))
                .help("Configuration file: TOML, or a Kafka properties file if the name ends in .properties. Environment variables and flags override it"),
        )
        .arg(
            Arg::new("set")
                .long("set")
                .value_name("KEY=VALUE")
                .action(ArgAction::Append)
                .help("Set any configuration key, including Kafka broker keys (e.g. num.partitions=3)"),
        );
    KEYS.iter()
        .fold(command, |command, key| command.arg(flag(key)))
}

/// Returns the flag of a configuration key.
pub(crate) fn flag(key: &'static Key) -> Arg {
    let help = match key.default {
        Some(default) => format!("{} [default: {default}]", key.doc),
        None => key.doc.to_owned(),
    };
    let flag = Arg::new(key.name)
        .long(key.name)
        .value_name(key.shape)
        // A cluster ID in base64 can start with a hyphen.
        .allow_hyphen_values(key.shape == "ID")
        .help(help);
    if key.shape == SWITCH {
        // A boolean flag without a value means true.
        flag.num_args(0..=1).default_missing_value("true")
    } else {
        flag
    }
}

fn command_line(of: &ArgMatches) -> CommandLine {
    let given = |key: &Key| Some((key.name, of.get_one::<String>(key.name)?.clone()));
    CommandLine {
        file: of.get_one::<PathBuf>("config").cloned(),
        flags: KEYS.iter().filter_map(given).collect(),
        pairs: of
            .get_many::<String>("set")
            .into_iter()
            .flatten()
            .cloned()
            .collect(),
    }
}

fn verify_command() -> Command {
    <KeyArgs as clap::Args>::augment_args(Command::new("verify"))
        .about("Verify the checksums and indexes of a data directory (offline) or a bucket")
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

fn verify_action(matches: &ArgMatches) -> Result<Action, clap::Error> {
    let dir: PathBuf = matches.get_one("dir").cloned().expect("clap requires it");
    let wal_dir: Option<PathBuf> = matches.get_one("wal-dir").cloned();
    let cluster_id: Option<uuid::Uuid> = matches.get_one("cluster-id").copied();
    let keys = clap::FromArgMatches::from_arg_matches(matches)?;
    let conflict =
        |message| Err(verify_command().error(clap::error::ErrorKind::ArgumentConflict, message));
    match dir.to_str().filter(|text| text.contains("://")) {
        Some(_) if wal_dir.is_some() => conflict("--wal-dir applies only to a data directory"),
        Some(url) => Ok(Action::VerifyBucket {
            url: url.to_owned(),
            cluster_id,
            keys,
        }),
        None if cluster_id.is_some() => conflict("--cluster-id applies only to a bucket URL"),
        None => Ok(Action::Verify { dir, wal_dir, keys }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(words: &[&str]) -> Result<Action, clap::Error> {
        parse(words.iter().map(OsString::from))
    }

    #[test]
    fn key_table_generates_valid_clap_command() {
        command().debug_assert();
    }

    #[test]
    fn parses_flags_and_set_pairs() {
        let words = [
            "tailwater",
            "serve",
            "--shards",
            "2",
            "--set",
            "num.partitions=3",
            "--config",
            "f",
        ];
        let Ok(Action::Serve { line, .. }) = parsed(&words) else {
            panic!("serve")
        };
        assert_eq!(line.flags, [("shards", "2".to_owned())]);
        assert_eq!(line.pairs, ["num.partitions=3"]);
        assert_eq!(line.file, Some(PathBuf::from("f")));
    }

    #[test]
    fn boolean_flag_value_is_optional() {
        for (words, value) in [
            (&["--shard-direct", "--shards", "2"][..], "true"),
            (&["--shards", "2", "--shard-direct"], "true"),
            (&["--shard-direct", "false", "--shards", "2"], "false"),
        ] {
            let words: Vec<_> = ["tailwater", "serve"]
                .iter()
                .chain(words)
                .copied()
                .collect();
            let Ok(Action::Serve { line, .. }) = parsed(&words) else {
                panic!("serve")
            };
            let shards = ("shards", "2".to_owned());
            assert_eq!(line.flags, [shards, ("shard-direct", value.to_owned())]);
        }
    }

    #[test]
    fn doctor_accepts_serve_flags() {
        let words = ["tailwater", "doctor", "--json", "--shards", "2"];
        let Ok(Action::Doctor {
            line, json: true, ..
        }) = parsed(&words)
        else {
            panic!("doctor")
        };
        assert_eq!(line.flags, [("shards", "2".to_owned())]);
    }

    #[test]
    fn cluster_id_may_start_with_a_hyphen() {
        let id = "-FW5pZofSUepYpQZQJJBbA";
        parsed(&["tailwater", "verify", "file:///b", "--cluster-id", id]).unwrap();
        parsed(&["tailwater", "serve", "--read-only-cluster-id", id]).unwrap();
    }

    #[test]
    #[cfg(feature = "tools")]
    fn restore_needs_a_data_directory_except_in_a_dry_run() {
        assert!(parsed(&["tailwater", "restore", "file:///b"]).is_err());
        parsed(&["tailwater", "restore", "file:///b", "--dry-run"]).unwrap();
    }

    #[test]
    fn unknown_flag_is_rejected() {
        assert!(parsed(&["tailwater", "serve", "--shard", "2"]).is_err());
        assert!(parsed(&["tailwater", "config"]).is_err());
    }
}
