//! The top-level help, which lists the commands by purpose, and the short help of `serve`.
//!
//! clap has only one heading for all subcommands, so [`with_groups`] writes the grouped list into
//! the help template itself.

use clap::Command;

/// The headings, and the commands under each.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Run a broker",
        &[
            "quickstart",
            "serve",
            "services",
            "config",
            "doctor",
            "tune",
        ],
    ),
    (
        "Topics and records",
        &[
            "topics",
            "produce",
            "consume",
            "groups",
            "transactions",
            "schemas",
            "dlq",
        ],
    ),
    (
        "Manage a cluster",
        &["info", "cluster", "configs", "apply", "links", "fleet"],
    ),
    (
        "Monitor and diagnose",
        &[
            "top",
            "latency",
            "connections",
            "partitions",
            "check",
            "log-level",
            "bundle",
            "bench",
        ],
    ),
    ("Security", &["users", "acls", "quotas", "tokens", "keys"]),
    ("Verify and recover", &["verify", "restore"]),
    ("Command line", &["profile", "shell", "completions"]),
];

/// The same for the commands that call the analytics service, which only the full edition has.
const ANALYTICS_GROUPS: [(&str, &[&str]); 2] = [
    (
        "Query and process",
        &[
            "query",
            "search",
            "indexes",
            "views",
            "transforms",
            "lineage",
        ],
    ),
    (
        "Connect other systems",
        &["pipelines", "sinks", "cdc", "connectors"],
    ),
];

/// Whether this binary has the commands that call the analytics service, but not the service.
pub(super) const LACKS_ANALYTICS: bool = cfg!(all(feature = "tools", not(feature = "analytics")));

/// The paragraph that follows the [`ANALYTICS_GROUPS`] in such a binary.
const EDITION_NOTE: &str = "
The last two groups call the analytics service, which this binary cannot run. Build the full
edition with `--features full` for that service, for `transforms test`, and for the edge sites
that `fleet` manages.
";

/// The flags that `serve -h` shows.
const COMMON_SERVE_FLAGS: [&str; 12] = [
    "config",
    "set",
    "secure",
    "playground",
    "listen",
    "advertise",
    "admin",
    "data-dir",
    "shards",
    "poll",
    "memory",
    "services",
];

/// Replaces the list of commands in the help of `root`.
pub(super) fn with_groups(root: Command) -> Command {
    // A style prints its escape sequence as `{style}`, and the reset sequence as `{style:#}`.
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let names = root.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or(0);

    // clap fills in the placeholders that remain in the template, such as `{usage}`.
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    let mut add_group = |heading: &str, names: &[&str]| {
        let commands: Vec<_> = names
            .iter()
            .filter_map(|name| root.find_subcommand(name))
            .collect();

        // Omit a group for which this edition has no command.
        if !commands.is_empty() {
            template += &format!("\n{header}{heading}:{header:#}\n");
        }
        for command in commands {
            let name = command.get_name();
            let about = command.get_about().unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    };

    for (heading, names) in GROUPS {
        add_group(heading, names);
    }
    for (heading, names) in ANALYTICS_GROUPS {
        if LACKS_ANALYTICS {
            add_group(
                &format!("{heading} (needs a server of the full edition)"),
                names,
            );
        } else {
            add_group(heading, names);
        }
    }
    if LACKS_ANALYTICS {
        template += EDITION_NOTE;
    }

    template += &format!("\n{header}Options:{header:#}\n{{options}}\n\n");
    root.help_template(
        template + "Run `tailwater COMMAND --help` for a command's flags and examples.",
    )
}

/// Limits `serve -h` to the [`COMMON_SERVE_FLAGS`]. `serve --help` still shows every flag. The
/// examples must already be attached.
pub(super) fn with_short_help(serve: Command) -> Command {
    let examples = serve.get_after_help().cloned().unwrap_or_default();
    let mut short_ending = examples.clone();
    short_ending.push_str("\n\nRun `tailwater serve --help` for all flags.");

    serve
        .mut_args(|flag| {
            let is_common = COMMON_SERVE_FLAGS.contains(&flag.get_id().as_str());
            flag.hide_short_help(!is_common)
        })
        .after_help(short_ending)
        .after_long_help(examples)
}
