//! `top`: shows live broker activity, as a full-screen UI on a terminal and as repeated tables
//! otherwise.
//!
//! A *view* is one table, such as that of the topics or of the *shards*, which are the brokers'
//! threads. The module `views` queries the brokers, `app` holds the UI's state, `render` draws it,
//! and `session` connects the three to a terminal.

mod app;
mod charts;
mod record_ages;
mod render;
mod session;
mod table;
#[cfg(test)]
mod tests;
mod views;

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use clap::Args;
use tailwater_settings::client::Target;
use tailwater_terminal::notice;

use super::nodes::NodeArgs;
use super::output::Output;
use crate::cluster::warn_without_controller;
use crate::{shard_moves, unoptimized};
use views::{Source, View};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `top`.
#[derive(Debug, Args)]
pub(crate) struct Top {
    /// What each row describes; on a terminal, the first tab shown [default: the overview on a
    /// terminal, else shard]
    #[arg(long, value_enum)]
    by: Option<View>,
    /// Kafka API whose latency is shown
    #[arg(long, default_value = "Produce")]
    api: String,
    /// Print one table and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    node_args: NodeArgs,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

/// Arguments of `partitions`, which is the same as `top --by partition --once`.
#[derive(Debug, Args)]
pub(crate) struct Partitions {
    #[command(flatten)]
    node_args: NodeArgs,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    target: Target,
}

impl Partitions {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let top = Top {
            by: Some(View::Partition),
            api: String::new(),
            once: true,
            node_args: self.node_args.clone(),
            output: self.output.clone(),
            target: self.target.clone(),
        };
        top.run()
    }
}

impl Top {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let view = self.by.unwrap_or(View::Shard);
        if self.output.is_help() {
            return self.output.print(view.columns(), Vec::new());
        }

        let source = Source::new(
            self.node_args.clone(),
            self.target.clone(),
            self.api.clone(),
        );

        // Repeated output uses the full-screen UI if it can.
        if !self.once {
            self.output.check_repeatable()?;
            source.keep_discovering();
            if !self.output.is_non_default() && is_interactive() {
                return session::run(&source, self.by);
            }
        }

        // Print plain tables, after a warning if a broker is a debug build. That check needs the
        // admin API.
        if view.needs_admin_api() {
            unoptimized::warn_of_nodes(&*source.nodes()?);
        } else {
            // Without a controller, the query may wait for a failed broker until it times out.
            warn_without_controller(&mut self.target.connect()?);
        }
        if self.once {
            return self.print_table(&source, view);
        }
        loop {
            let began = Instant::now();
            self.print_table(&source, view)?;
            std::thread::sleep(REFRESH_INTERVAL.saturating_sub(began.elapsed()));
        }
    }

    fn print_table(&self, source: &Source, view: View) -> anyhow::Result<()> {
        let rows = source.rows(view)?.or_warn();
        if view == View::Move && rows.is_empty() && !self.output.is_non_default() {
            notice!("{}", shard_moves::NO_MOVES);
        }
        self.output.print(view.columns(), rows)
    }
}

/// Returns whether a full-screen UI can be drawn and operated.
fn is_interactive() -> bool {
    let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal() && !is_dumb
}
