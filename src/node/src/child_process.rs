//! Ties a broker to the process that has started it, such as a playground cluster or `tailwater
//! tune`.

use rustix::process::{Signal, set_parent_process_death_signal};

/// The environment variable that marks a broker that must not outlive its parent.
pub const CHILD_MARKER: &str = "_TAILWATER_CHILD_BROKER";

/// Makes the kernel kill this process when its parent exits, if it has [`CHILD_MARKER`].
pub fn exit_with_parent() {
    if std::env::var_os(CHILD_MARKER).is_some() {
        // Ignore a failure. The signal is only needed if the parent is killed before its children.
        let _unsupported = set_parent_process_death_signal(Some(Signal::KILL));
    }
}
