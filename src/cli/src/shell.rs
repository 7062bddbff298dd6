//! `shell`: an interactive prompt with tab completion.

use std::cell::RefCell;
use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use clap::Args;
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Editor, Helper};
use tailwater_terminal::{Usage, notice};

/// Arguments of `shell`.
#[derive(Debug, Args)]
pub(crate) struct Shell {}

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
        let typed = line.get(..position).unwrap_or_default();
        let begins = typed.rfind(char::is_whitespace).map_or(0, |at| at + 1);
        let mut words: Vec<OsString> = typed.split_whitespace().map(OsString::from).collect();
        if begins == typed.len() {
            words.push(OsString::new());
        }
        // The completion engine expects the program name first.
        words.insert(0, OsString::from("tailwater"));
        let at = words.len() - 1;
        let mut command = self.0.borrow_mut();
        let found = clap_complete::engine::complete(&mut command, words, at, None);
        let found = found.unwrap_or_default().into_iter();
        let found = found.map(|one| one.get_value().to_string_lossy().into_owned() + " ");
        Ok((begins, found.collect()))
    }
}

impl Hinter for ShellHelper {
    type Hint = String;
}
impl Highlighter for ShellHelper {}
impl Validator for ShellHelper {}
impl Helper for ShellHelper {}

impl Shell {
    #[expect(
        clippy::unused_self,
        reason = "a method, like those of the other commands"
    )]
    pub(crate) fn run(
        &self,
        add_commands: fn(clap::Command) -> clap::Command,
    ) -> anyhow::Result<()> {
        let mut editor: Editor<ShellHelper, _> = Editor::new()?;
        let completed = add_commands(clap::Command::new("tailwater").subcommand_required(true));
        editor.set_helper(Some(ShellHelper(RefCell::new(completed))));
        // Catch SIGINT instead of ignoring it, because child processes would inherit an ignored signal.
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
                        if let Err(error) = run_line(line) {
                            notice!("{error}");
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
}

/// Runs a line in a child process, so that Ctrl-C stops the command but not the shell.
fn run_line(line: &str) -> anyhow::Result<()> {
    let words = shlex::split(line).ok_or_else(|| Usage("unterminated quote".to_owned()))?;
    if !words.is_empty() {
        // The child prints its own errors, so its exit status is ignored.
        std::process::Command::new(std::env::current_exe()?)
            .args(words)
            .status()?;
    }
    Ok(())
}
