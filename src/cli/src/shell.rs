//! `shell`: an interactive prompt with tab completion and a persistent history.
//!
//! Each line is a `tailwater` command without the program's name. [`run_line`] runs it by starting
//! this program again as a child process.

use std::cell::RefCell;
use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use clap::Args;
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Config, Context, Editor, Helper};
use tailwater_terminal::{Usage, is_color_allowed, notice};

use crate::USAGE_ERROR;
use crate::shell_history::{HistoryFile, LINES_MAX, OpenedHistory, may_have_secret};

/// Arguments of `shell`.
#[derive(Debug, Args)]
pub(crate) struct Shell {
    /// Neither read nor write the history file, ~/.local/state/tailwater/history
    #[arg(long)]
    no_history: bool,
}

/// The line editor's tab completion.
struct ShellHelper(RefCell<clap::Command>);

impl Completer for ShellHelper {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        // Split the text before the cursor into words. After a space, the word to complete is
        // empty.
        let typed = line.get(..position).unwrap_or_default();
        let word_start = typed.rfind(char::is_whitespace).map_or(0, |at| at + 1);
        let mut words: Vec<OsString> = typed.split_whitespace().map(OsString::from).collect();
        if word_start == typed.len() {
            words.push(OsString::new());
        }

        // The completion engine expects the program name first.
        words.insert(0, OsString::from("tailwater"));
        let word_index = words.len() - 1;

        let mut command = self.0.borrow_mut();
        let found = clap_complete::engine::complete(&mut command, words, word_index, None);
        let found = found.unwrap_or_default().into_iter();
        let found =
            found.map(|candidate| candidate.get_value().to_string_lossy().into_owned() + " ");
        Ok((word_start, found.collect()))
    }
}

impl Hinter for ShellHelper {
    type Hint = String;
}
impl Highlighter for ShellHelper {}
impl Validator for ShellHelper {}
impl Helper for ShellHelper {}

impl Shell {
    pub(crate) fn run(
        &self,
        add_commands: fn(clap::Command) -> clap::Command,
    ) -> anyhow::Result<()> {
        let config = Config::builder().max_history_size(LINES_MAX)?.build();
        let mut editor: Editor<ShellHelper, _> = Editor::with_config(config)?;
        let mut history = None;
        if let Some(opened) = self.open_history() {
            for line in opened.lines {
                editor.add_history_entry(line)?;
            }
            history = Some(opened.file);
        }

        let completed = add_commands(clap::Command::new("tailwater").subcommand_required(true));
        editor.set_helper(Some(ShellHelper(RefCell::new(completed.clone()))));

        // Keep Ctrl-C from ending the shell while a command runs. Catch SIGINT instead of ignoring
        // it, because child processes would inherit an ignored signal. Nothing reads the flag.
        let unread = Arc::new(AtomicBool::new(false));
        signal_hook::flag::register(signal_hook::consts::SIGINT, unread)?;

        loop {
            match editor.readline("tailwater> ") {
                Ok(line) => {
                    // Run the line even if it cannot be added to the history.
                    let _ = editor.add_history_entry(&line);
                    // Pasted input may contain several lines.
                    for line in line.lines() {
                        if ["exit", "quit"].contains(&line.trim()) {
                            return Ok(());
                        }
                        if let Err(error) = run_line(line, &completed, history.as_ref()) {
                            notice!("{error:#}");
                        }
                    }
                }
                // Ctrl-C discards the line but does not exit the shell.
                Err(ReadlineError::Interrupted) => {}
                Err(ReadlineError::Eof) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Opens the history file, unless the input is a script. A failure is only a warning.
    fn open_history(&self) -> Option<OpenedHistory> {
        if self.no_history || !std::io::stdin().is_terminal() {
            return None;
        }
        HistoryFile::open()
            .inspect_err(|error| notice!("warning: the history will not be saved: {error:#}"))
            .ok()
    }
}

/// Runs a line in a child process, so that Ctrl-C stops the command but not the shell. Then saves
/// the line in the history, unless it may contain a secret.
fn run_line(line: &str, root: &clap::Command, history: Option<&HistoryFile>) -> anyhow::Result<()> {
    let words = shlex::split(line).ok_or_else(|| Usage("unterminated quote".to_owned()))?;
    if words.is_empty() {
        return Ok(());
    }

    // The child prints its own errors.
    let mut command = std::process::Command::new(std::env::current_exe()?);
    command.args(&words);
    if !is_color_allowed() {
        command.env("NO_COLOR", "1");
    }
    let status = command.status()?;

    // A line that is not a valid command may be a password in the wrong place. A leading space
    // also keeps a line out of the history file.
    let is_private = status.code() == Some(USAGE_ERROR.into())
        || line.starts_with(' ')
        || may_have_secret(root, &words);
    match history {
        Some(history) if !is_private => history.append(line),
        _ => Ok(()),
    }
}
