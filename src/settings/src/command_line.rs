//! Defines a command-line flag for each configuration key, and reads the flags back after parsing.
//!
//! A command that takes the broker's settings calls [`CommandLine::augment`] on its definition and
//! [`CommandLine::of`] on its matches. `Settings::load` then merges the result with the
//! configuration file and the environment.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use crate::{Key, SWITCH, keys};

/// The headings of the help, each with the first words of the keys that it lists. For example,
/// `tls-cert` starts with `tls`, so it is listed under "Security".
const HEADINGS: [(&str, &[&str]); 12] = [
    ("Listeners", &["listen", "advertise", "shard"]),
    (
        "Security",
        &["tls", "first", "encryption", "secure", "audit", "link"],
    ),
    ("Monitoring", &["admin", "metrics", "otlp", "log"]),
    ("Storage", &["data", "in", "wal", "staging", "disk"]),
    ("Tiered storage", &["remote", "read"]),
    (
        "Cluster",
        &["node", "rack", "voters", "cluster", "convert", "restored"],
    ),
    (
        "CPU and memory",
        &[
            "shards",
            "log-shards",
            "cpus",
            "no",
            "poll",
            "spin",
            "napi",
            "engine",
            "latency",
            "memory",
        ],
    ),
    ("Services", &["services", "registry", "http"]),
    ("Console", &["console"]),
    ("Analytics", &["analytics", "connect"]),
    ("Gateways", &["mqtt", "amqp", "redis", "grpc", "graphql"]),
    ("Edge", &["edge"]),
];

/// The names that other brokers have for a key's flag. They are accepted, but the help omits them.
const OTHER_SPELLINGS: [(&str, &str); 2] = [("listen", "listen-addr"), ("admin", "http-addr")];

fn heading(key_name: &str) -> Option<&'static str> {
    // A whole name takes precedence over a first word.
    let find = |word: &str| HEADINGS.iter().find(|(_, words)| words.contains(&word));
    let first_word = key_name.split('-').next()?;
    let (heading, _) = find(key_name).or_else(|| find(first_word))?;
    Some(heading)
}

/// The settings given on the command line, before merging with other sources.
#[derive(Debug, Default)]
pub struct CommandLine {
    /// `--config FILE`.
    pub file: Option<PathBuf>,
    /// The values of the flags that correspond to configuration keys.
    pub flags: Vec<(&'static str, String)>,
    /// `--set KEY=VALUE`, in order.
    pub pairs: Vec<String>,
    /// The additional keys that optional services declare, such as the console. The file and the
    /// environment may set these too.
    pub service_keys: &'static [Key],
}

impl CommandLine {
    /// Adds `--config`, `--set` and one flag per configuration key.
    pub fn augment(command: Command, service_keys: &'static [Key]) -> Command {
        let command = command
            .arg(
                Arg::new("config")
                    .long("config")
                    .value_name("FILE")
                    .value_parser(value_parser!(PathBuf))
                    .help(
                        "Configuration file: TOML, or a Kafka properties file if the name ends in \
                         .properties. Environment variables and flags override it",
                    ),
            )
            .arg(
                Arg::new("set")
                    .long("set")
                    .value_name("KEY=VALUE")
                    .action(ArgAction::Append)
                    .help(
                        "Set any configuration key, including Kafka broker keys (e.g. \
                         num.partitions=3)",
                    ),
            );

        let enable_polling = Arg::new("enable-polling")
            .long("enable-polling")
            .action(ArgAction::SetTrue)
            .conflicts_with("poll")
            .help_heading(heading("poll"))
            .help("Same as --poll adaptive");

        // Sort the flags by heading, because clap prints the headings in the order of their first
        // use.
        let mut flags = Vec::from_iter(keys(service_keys).map(Key::flag).chain([enable_polling]));
        flags.sort_by_key(|flag| {
            HEADINGS
                .iter()
                .position(|(heading, _)| flag.get_help_heading() == Some(*heading))
        });
        command.args(flags)
    }

    /// Reads the arguments that [`CommandLine::augment`] added.
    pub fn of(matches: &ArgMatches, service_keys: &'static [Key]) -> Self {
        let given = |key: &Key| Some((key.name, matches.get_one::<String>(key.name)?.clone()));
        let mut flags: Vec<_> = keys(service_keys).filter_map(given).collect();
        if matches.get_flag("enable-polling") {
            flags.push(("poll", "adaptive".to_owned()));
        }

        Self {
            service_keys,
            file: matches.get_one::<PathBuf>("config").cloned(),
            flags,
            pairs: matches
                .get_many::<String>("set")
                .into_iter()
                .flatten()
                .cloned()
                .collect(),
        }
    }
}

impl Key {
    /// Returns the key's flag.
    pub fn flag(&self) -> Arg {
        let help = match self.default {
            Some(default) => format!("{} [default: {default}]", self.doc),
            None => self.doc.to_owned(),
        };
        let other_spelling = OTHER_SPELLINGS.iter().find(|(key, _)| *key == self.name);
        let flag = Arg::new(self.name)
            .long(self.name)
            .aliases(other_spelling.map(|(_, spelling)| *spelling))
            .visible_aliases((self.name == "shards").then_some("shard-count"))
            .value_name(self.shape)
            .help_heading(heading(self.name))
            // A cluster ID in base64 can start with a hyphen.
            .allow_hyphen_values(self.shape == "ID")
            .help(help);
        if self.shape == SWITCH {
            // A boolean flag without a value means true.
            flag.num_args(0..=1).default_missing_value("true")
        } else {
            flag
        }
    }
}
