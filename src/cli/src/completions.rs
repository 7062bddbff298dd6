//! Shell completion of commands, topics and groups.
//!
//! `tailwater completions SHELL` prints a script for the user's shell. On each Tab, that script
//! runs this program again with the variable `COMPLETE` set, and [`complete`] prints the
//! candidates. The names of topics and groups are fetched from the cluster at that moment.

use std::ffi::OsStr;
use std::io::Write as _;
use std::time::Duration;

use clap::Args;
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};
use tailwater_client::{Client, Thread, block_on};
use tailwater_settings::client::{BlockingClient, Target};
use tailwater_terminal::{Usage, is_shell_word};

/// The environment variable through which a shell requests completions.
const COMPLETE_VARIABLE: &str = "COMPLETE";

/// Timeout of broker requests during tab completion.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Arguments of `completions`.
#[derive(Debug, Args)]
pub(crate) struct Completions {
    /// Shell: bash, zsh, fish or elvish. Example: source <(tailwater completions bash)
    shell: String,
}

impl Completions {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let shells = Shells::builtins();
        let shell = shells.completer(&self.shell);
        let shell = shell.ok_or_else(|| {
            Usage(format!(
                "unsupported shell `{}`: expected bash, zsh, fish or elvish",
                self.shell
            ))
        })?;

        let mut script = Vec::new();

        // The three names are those of the command, of the binary to complete, and of the program
        // that the script runs to get the candidates.
        shell.write_registration(
            COMPLETE_VARIABLE,
            "tailwater",
            "tailwater",
            "tailwater",
            &mut script,
        )?;
        Ok(std::io::stdout().lock().write_all(&script)?)
    }
}

/// If a shell is requesting completions, prints them and exits.
pub fn complete(command: fn() -> clap::Command) {
    CompleteEnv::with_factory(command)
        .var(COMPLETE_VARIABLE)
        .complete();
}

/// Returns the cluster's topic or group names that are safe to insert into a command line, or no
/// names if the cluster does not respond quickly. The names are filtered because any client can
/// choose a group's name, and bash inserts completions unquoted.
fn complete_from_cluster(
    current: &OsStr,
    names: fn(&mut BlockingClient) -> Vec<String>,
) -> Vec<CompletionCandidate> {
    let Some(current) = current.to_str() else {
        return Vec::new();
    };
    let Ok(mut config) = Target::default().config() else {
        return Vec::new();
    };

    // The user is waiting at the prompt, so give up quickly on a slow cluster.
    config.connect_timeout = REQUEST_TIMEOUT;
    config.request_timeout = REQUEST_TIMEOUT;
    config.timeout = REQUEST_TIMEOUT;
    let Ok(mut client) = block_on(Client::connect(Thread::default(), config)) else {
        return Vec::new();
    };

    let names = names(&mut client).into_iter();
    let names = names.filter(|name| name.starts_with(current) && is_shell_word(name));
    names.map(CompletionCandidate::new).collect()
}

/// Returns a completer for topic names.
pub(crate) fn topics() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        complete_from_cluster(current, |client| {
            let cluster = block_on(client.describe(None)).unwrap_or_default();
            cluster.topics.keys().map(|name| name.to_string()).collect()
        })
    })
}

/// Returns a completer for group names.
pub(crate) fn groups() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        complete_from_cluster(current, |client| {
            let groups = block_on(client.list_groups()).unwrap_or_default();
            groups.into_iter().map(|group| group.group).collect()
        })
    })
}
