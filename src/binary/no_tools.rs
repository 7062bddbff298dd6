//! The edition without the `tools` feature, which has no client commands, playground or services.

use std::process::ExitCode;

use clap::{ArgMatches, Command};
use tailwater_node::Node;
use tailwater_settings::CommandLine;

use super::{command, finish, service_keys};

/// Adds no commands.
pub(super) fn augment(root: Command) -> Command {
    root
}

/// Parses the process arguments, or exits.
pub(super) fn parse() -> ArgMatches {
    command().get_matches()
}

/// Runs `serve`.
pub(super) fn run(matches: &ArgMatches) -> Result<ExitCode, clap::Error> {
    let own = matches.subcommand_matches("serve");
    Ok(finish(serve(
        own.expect("the node runs every other command"),
    )))
}

fn serve(matches: &ArgMatches) -> Result<(), String> {
    let line = CommandLine::of(matches, service_keys());
    let node = Node::configure(&line, matches.get_flag("secure"))?;
    if !matches!(
        node.settings.value("services"),
        None | Some(("" | "none", _))
    ) {
        return Err("this binary has no services: build it with `--features tools`".to_owned());
    }
    let running = node.start()?;
    running.print_banner();
    running.join(|| ())
}
