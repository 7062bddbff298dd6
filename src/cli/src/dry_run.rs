//! Dry runs, in which a command shows a change without making it.
//!
//! An irreversible command, such as `topics delete`, does a dry run unless `--execute` is given,
//! and asks [`Execute::is_confirmed`]. Other commands make their change unless `--dry-run` is
//! given, and announce either outcome with [`report_change`]. A configuration change needs
//! `--execute` only if it deletes data; see `configs::Confirmation`.

use clap::Args;
use tailwater_terminal::notice;

/// The `--execute` option.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Execute {
    /// Apply the change. Without this flag, only show what would change
    #[arg(long, short = 'y', aliases = ["yes", "no-confirm"])]
    execute: bool,
    /// Only show what would change, which is the default
    #[arg(long, conflicts_with = "execute")]
    dry_run: bool,
}

/// Reports a change that was made, or that was only validated because of `--dry-run`. Returns
/// whether it was made.
pub(crate) fn report_change(is_dry_run: bool, done: &str) -> bool {
    if is_dry_run {
        notice!("dry run, nothing was changed: would have {done}")
    } else {
        notice!("{done}")
    }
    !is_dry_run
}

impl Execute {
    /// Returns whether `--execute` was given. If not, prints a hint.
    pub(crate) fn is_confirmed(self) -> bool {
        if self.dry_run {
            notice!("dry run, nothing was changed");
        } else if !self.execute {
            notice!("dry run, nothing was changed: add --execute (-y) to apply");
        }
        self.execute
    }
}
