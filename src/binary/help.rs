//! The top-level help, which lists the commands by purpose.
//!
//! clap has only one heading for all subcommands, so [`with_groups`] writes the grouped list into
//! the help template itself.

use clap::Command;

/// The headings, and the commands under each.
const GROUPS: [(&str, &[&str]); 9] = [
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
    ("Command line", &["profile", "shell", "completions"]),
];

/// A heading of the help and the commands under it.
pub(super) struct CommandGroup<'a> {
    pub(super) heading: &'static str,
    pub(super) commands: Vec<&'a Command>,
}

/// Groups the subcommands of `root`. Omits the groups for which this edition has no command.
pub(super) fn groups(root: &Command) -> Vec<CommandGroup<'_>> {
    let mut groups = Vec::new();
    for (heading, names) in GROUPS {
        let commands: Vec<_> = names
            .iter()
            .filter_map(|name| root.find_subcommand(name))
            .collect();
        if !commands.is_empty() {
            groups.push(CommandGroup { heading, commands });
        }
    }
    groups
}

/// Replaces the list of commands in the help of `root`.
pub(super) fn with_groups(root: Command) -> Command {
    // A style prints its escape sequence as `{style}`, and the reset sequence as `{style:#}`.
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let names = root.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or(0);

    // clap fills in the placeholders that remain in the template, such as `{usage}`.
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for CommandGroup { heading, commands } in groups(&root) {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for command in commands {
            let name = command.get_name();
            let about = command.get_about().unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }

    template += &format!("\n{header}Options:{header:#}\n{{options}}\n\n");
    root.help_template(
        template + "Run `tailwater COMMAND --help` for a command's flags and examples.",
    )
}
