//! The command line of a build without the `tools` feature. This *edition* of the binary is only a
//! broker: it has no client commands, no demo playground and no services such as the console.
//!
//! The parent module calls the same three functions here as in `tools`. `tailwater_node` runs every
//! command but `serve`, which is left to [`run`].

use std::process::ExitCode;

use anyhow::bail;
use clap::{ArgMatches, Command};
use tailwater_node::{Node, ProducerCounter, exit_with_parent};
use tailwater_settings::CommandLine;

use super::{command, finish, service_keys};

/// This edition has no client for the admin API, so `tune --like` cannot count connections.
pub(super) const COUNT_PRODUCERS: Option<ProducerCounter> = None;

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
    let serve_matches = matches
        .subcommand_matches("serve")
        .expect("the node runs every other command");
    Ok(finish(serve(serve_matches)))
}

/// Runs the broker until it is stopped.
fn serve(matches: &ArgMatches) -> anyhow::Result<()> {
    exit_with_parent();
    let line = CommandLine::of(matches, service_keys());
    let node = Node::configure(&line)?;

    // This edition knows the keys of the services, but cannot run any service.
    if let Some((services, _)) = node.settings.value("services")
        && !matches!(services, "" | "none")
    {
        bail!("this binary has no services: build it with `--features tools`");
    }

    let running = node.start()?;
    running.print_banner();
    running.join(|| ())
}
