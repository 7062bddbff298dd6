//! Changes that cannot be taken back are shown first, and made with `--execute`.

use clap::Args;

use crate::escape::notice;

/// Whether to do it.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Execute {
    /// Do it; without this it is only shown what would be done
    #[arg(long, short = 'y', alias = "yes")]
    execute: bool,
}

impl Execute {
    /// Whether it is to be done. If not, says how.
    pub(super) fn is_meant(self) -> bool {
        if !self.execute {
            notice!("nothing was changed: add --execute (-y) to do this");
        }
        self.execute
    }
}
