//! Irreversible commands do a dry run unless `--execute` is given.

use clap::Args;

use crate::escape::notice;

/// The `--execute` option.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Execute {
    /// Apply the change. Without this flag, only show what would change
    #[arg(long, short = 'y', alias = "yes")]
    execute: bool,
}

impl Execute {
    /// Returns whether `--execute` was given. If not, prints a hint.
    pub(super) fn is_confirmed(self) -> bool {
        if !self.execute {
            notice!("dry run, nothing was changed: add --execute (-y) to apply");
        }
        self.execute
    }
}
