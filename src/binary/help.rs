//! The top-level help, which lists the commands by purpose. clap has only one heading for all
//! subcommands.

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

/// Returns each heading with its commands, as far as this edition has them.
pub(super) fn groups(root: &Command) -> impl Iterator<Item = (&'static str, Vec<&Command>)> {
    GROUPS.into_iter().filter_map(move |(heading, names)| {
        let commands = Vec::from_iter(names.iter().filter_map(|name| root.find_subcommand(name)));
        (!commands.is_empty()).then_some((heading, commands))
    })
}

/// Replaces the list of commands in the help of `root`.
pub(super) fn with_groups(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let names = root.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, commands) in groups(&root) {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for command in commands {
            let name = command.get_name();
            let about = command.get_about().unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}\n\n");
    root.help_template(template + "Run `tailwater COMMAND --help` for a command's flags.")
}
