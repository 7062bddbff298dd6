//! The history file of the interactive `tailwater shell`, and the rules that keep secrets out of
//! it.
//!
//! The shell loads the file when it starts. After each command, it appends the line unless
//! [`may_have_secret`] suspects a secret in the line. The command `history` lists the file.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use serde_json::json;
use tailwater_settings::secrets::redact;
use tailwater_terminal::table::Column;

use crate::canonical_arguments;
use crate::output::Output;

/// The number of lines to which a shell shortens the file when it starts.
pub(crate) const LINES_MAX: usize = 1_000;

/// Parts of words that suggest a secret, besides those that [`redact`] knows.
const SECRET_MARKERS: [&str; 8] = [
    "pass",
    "pwd",
    "auth",
    "bearer",
    "_key",
    "apikey",
    "api-key",
    "accesskey",
];

/// The flags for values whose names the user chooses, so that no rule can tell which are secret.
const FREE_FORM_FLAGS: [&str; 3] = ["--env", "--header", "-H"];

/// `$XDG_STATE_HOME/tailwater/history`, with one command on each line. Several shells can append to
/// it at once.
pub(crate) struct HistoryFile(File);

/// A history file that has just been opened.
pub(crate) struct OpenedHistory {
    pub(crate) file: HistoryFile,
    /// The lines of earlier sessions, oldest first.
    pub(crate) lines: Vec<String>,
}

/// Arguments of `history`.
#[derive(Debug, Args)]
pub(crate) struct History {
    #[command(flatten)]
    output: Output,
}

const COLUMNS: [Column; 2] = [
    Column("number", "position in the history, starting at 1"),
    Column("command", "the line as it was typed"),
];

impl History {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let path = history_dir()?.join("history");
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            result => result.with_context(|| format!("cannot read {}", path.display()))?,
        };

        let lines = text.lines().enumerate();
        let rows = lines.map(|(index, line)| vec![json!(index + 1), json!(line)]);
        self.output.print(&COLUMNS, rows.collect())
    }
}

/// Returns the directory of the history file.
fn history_dir() -> anyhow::Result<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    Ok(state
        .context("set XDG_STATE_HOME or HOME")?
        .join("tailwater"))
}

impl HistoryFile {
    /// Opens the file, or creates it for its owner only.
    pub(crate) fn open() -> anyhow::Result<OpenedHistory> {
        let dir = history_dir()?;
        Self::open_in(&dir).with_context(|| format!("cannot use {}/history", dir.display()))
    }

    fn open_in(dir: &Path) -> io::Result<OpenedHistory> {
        fs::create_dir_all(dir)?;
        let mut file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(dir.join("history"))?;

        // Load the history, and rewrite the file without its oldest lines if it has grown too long.
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let mut lines = Vec::from_iter(text.lines().map(str::to_owned));
        if lines.len() > LINES_MAX {
            lines.drain(..lines.len() - LINES_MAX);
            file.set_len(0)?;
            file.write_all((lines.join("\n") + "\n").as_bytes())?;
        }
        Ok(OpenedHistory {
            file: Self(file),
            lines,
        })
    }

    pub(crate) fn append(&self, line: &str) -> anyhow::Result<()> {
        (&self.0)
            .write_all(format!("{line}\n").as_bytes())
            .context("cannot save the history")
    }
}

/// Returns whether the words of a command may include a secret. When in doubt, it returns true.
pub(crate) fn may_have_secret(root: &clap::Command, words: &[String]) -> bool {
    let program = std::iter::once(OsString::from("tailwater"));
    let words = canonical_arguments(
        root,
        program.chain(words.iter().map(OsString::from)).collect(),
    );

    // Skip the subcommand names, so that only the arguments are searched.
    let mut command = root;
    let mut rest = &words[1..];
    while let Some(next) = rest.first().and_then(|word| command.find_subcommand(word)) {
        command = next;
        rest = &rest[1..];
    }

    // A command that takes a password, such as `users add`, is never saved, whatever its arguments
    // are.
    command
        .get_arguments()
        .any(|argument| argument.get_id() == "password")
        || rest.iter().any(|word| is_suspect(&word.to_string_lossy()))
}

/// Returns whether one argument looks like a secret or like the name of a secret.
fn is_suspect(word: &str) -> bool {
    let (name, value) = word.split_once('=').unwrap_or((word, ""));

    // A reference to a secret is safe to save.
    if (value.starts_with("file:") || value.starts_with("env:")) && !value.contains('=') {
        return false;
    }

    let lower_case = word.to_lowercase();
    FREE_FORM_FLAGS.iter().any(|flag| word.starts_with(flag))
        || value.starts_with("command:")
        || SECRET_MARKERS.iter().any(|marker| lower_case.contains(marker))
        // `redact` replaces the word if the name denotes a secret, or if the word is a URL with
        // credentials. A value can hold further settings, as in `--config=KEY=VALUE`, so the value
        // is tested as a name too.
        || [name.trim_start_matches('-'), value].iter().any(|name| redact(name, word) != word)
}
