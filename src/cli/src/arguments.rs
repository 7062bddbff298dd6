//! The command line: `serve`, `shadow`, `config --example`, `verify DIR`, `doctor`. The flags of `serve`, which
//! `doctor` takes too, are made from the table in `settings`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use crate::settings::{CommandLine, KEYS, Key, SWITCH};
use crate::version::version;

/// What the user asked for.
#[derive(Debug)]
pub(crate) enum Action {
    /// Run the broker.
    Serve {
        /// How.
        line: CommandLine,
        /// To try things on.
        playground: bool,
        /// With an authority and an administrator of its own.
        secure: bool,
    },
    /// Run the broker, and have it copy topics of another cluster.
    #[cfg(feature = "tools")]
    Shadow {
        /// As of `serve`.
        line: CommandLine,
        /// As of `serve`.
        secure: bool,
        /// What is copied.
        source: Box<crate::commands::Source>,
    },
    /// Print the commented configuration file.
    ConfigExample,
    /// Check a data directory offline.
    Verify {
        /// The data directory.
        dir: PathBuf,
        /// Its write-ahead log, when that has a directory of its own.
        wal_dir: Option<PathBuf>,
    },
    /// Look at what a broker started so would depend on.
    Doctor {
        /// As of `serve`.
        line: CommandLine,
        /// As of `serve`.
        secure: bool,
        /// For programs.
        json: bool,
        /// By which to ask the running broker about its users.
        client: Option<PathBuf>,
    },
    /// Speak to a running cluster.
    #[cfg(feature = "tools")]
    Ask(Box<crate::commands::Command>),
}

/// Reads the arguments; clap answers `--help`, `--version` and nonsense itself.
pub(crate) fn parse(arguments: impl Iterator<Item = OsString>) -> Result<Action, clap::Error> {
    let matches = command().try_get_matches_from(arguments)?;
    Ok(match matches.subcommand() {
        Some(("config", _)) => Action::ConfigExample,
        Some(("verify", of)) => Action::Verify {
            dir: of
                .get_one::<PathBuf>("dir")
                .cloned()
                .expect("clap requires it"),
            wal_dir: of.get_one::<PathBuf>("wal-dir").cloned(),
        },
        Some(("doctor", of)) => Action::Doctor {
            line: command_line(of),
            secure: of.get_flag("secure"),
            json: of.get_flag("json"),
            client: of.get_one::<PathBuf>("command-config").cloned(),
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
        Some(_) => {
            let command =
                <crate::commands::Command as clap::FromArgMatches>::from_arg_matches(&matches)?;
            Action::Ask(Box::new(command))
        }
        #[cfg(not(feature = "tools"))]
        Some((other, _)) => unreachable!("clap knows no {other}"),
        None => unreachable!("clap requires a subcommand"),
    })
}

pub(crate) fn command() -> Command {
    let command = Command::new("tailwater")
        .about("A Kafka-compatible broker whose tail latency can be promised.")
        .version(version())
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(serve())
        .subcommand(doctor())
        .subcommand(
            Command::new("config")
                .about("Print a commented configuration file with every key at its default")
                .arg(
                    Arg::new("example")
                        .long("example")
                        .action(ArgAction::SetTrue)
                        .required(true)
                        .help("Print the example"),
                ),
        )
        .subcommand(
            Command::new("verify")
                .about("Check every checksum, chain and index of a data directory, offline")
                .arg(
                    Arg::new("dir")
                        .required(true)
                        .value_parser(value_parser!(PathBuf)),
                )
                .arg(
                    Arg::new("wal-dir")
                        .long("wal-dir")
                        .value_name("DIR")
                        .value_parser(value_parser!(PathBuf))
                        .help("The write-ahead log's own directory, if it has one"),
                ),
        );
    #[cfg(feature = "tools")]
    let command = <crate::commands::Command as clap::Subcommand>::augment_subcommands(command)
        .mut_subcommand("shadow", shadow);
    command
}

/// Without a subcommand it is `serve` with a source.
#[cfg(feature = "tools")]
fn shadow(command: Command) -> Command {
    let command = <crate::commands::Source as clap::Args>::augment_args(command);
    with_settings(command.next_help_heading("As of serve"))
        .arg(secure())
        .subcommand_required(false)
        .subcommand_negates_reqs(true)
        .args_conflicts_with_subcommands(true)
}

fn secure() -> Arg {
    Arg::new("secure")
        .long("secure")
        .action(ArgAction::SetTrue)
        .help("Let only users with a password in, over TLS: the first start makes a certificate, an administrator and files for their clients in the data directory")
}

fn serve() -> Command {
    let command = with_settings(Command::new("serve").about("Run the broker")).arg(secure());
    #[cfg(feature = "tools")]
    let command = command.arg(
        Arg::new("playground")
            .long("playground")
            .action(ArgAction::SetTrue)
            .conflicts_with_all(["data-dir", "secure"])
            .help("To try things on: with data that comes by itself, in a directory that goes with it"),
    );
    command
}

fn doctor() -> Command {
    let about = "Look at what a broker with these settings depends on, and say what to change; alters nothing";
    let json = Arg::new("json")
        .long("json")
        .action(ArgAction::SetTrue)
        .help("Print an array of objects");
    let client = Arg::new("command-config")
        .short('F')
        .long("command-config")
        .value_name("FILE")
        .value_parser(value_parser!(PathBuf))
        .help("A client's settings: its broker is asked how well passwords are hashed");
    with_settings(
        Command::new("doctor")
            .about(about)
            .arg(secure())
            .arg(json)
            .arg(client),
    )
}

/// With a flag for each key, and `--config` and `--set`.
fn with_settings(command: Command) -> Command {
    let command = command
        .arg(
            Arg::new("config")
                .long("config")
                .value_name("FILE")
                .value_parser(value_parser!(PathBuf))
                .help("Read this file first: TOML, or as Kafka's if its name ends in .properties"),
        )
        .arg(
            Arg::new("set")
                .long("set")
                .value_name("KEY=VALUE")
                .action(ArgAction::Append)
                .help("Set any key, Kafka's broker keys among them (num.partitions=3)"),
        );
    KEYS.iter()
        .fold(command, |command, key| command.arg(flag(key)))
}

fn flag(key: &'static Key) -> Arg {
    let help = match key.default {
        Some(default) => format!("{} [default: {default}]", key.doc),
        None => key.doc.to_owned(),
    };
    let flag = Arg::new(key.name)
        .long(key.name)
        .value_name(key.shape)
        .help(help);
    if key.shape == SWITCH {
        // Alone it says yes.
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

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(words: &[&str]) -> Result<Action, clap::Error> {
        parse(words.iter().map(OsString::from))
    }

    #[test]
    fn the_table_makes_a_command_clap_accepts() {
        command().debug_assert();
    }

    #[test]
    fn flags_and_pairs_reach_the_settings() {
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
    fn a_switch_needs_no_value_and_may_have_one() {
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
    fn the_doctor_takes_what_serve_takes() {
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
    fn an_unknown_flag_is_refused() {
        assert!(parsed(&["tailwater", "serve", "--shard", "2"]).is_err());
        assert!(parsed(&["tailwater", "config"]).is_err());
    }
}
