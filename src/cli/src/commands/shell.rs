//! `shell`: commands one after the other, completed as they are typed.

use std::cell::RefCell;
use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use clap::{Args, Subcommand};
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Editor, Helper};

use super::{Command, Usage};
use crate::escape::notice;

/// See the module.
#[derive(Debug, Args)]
pub(crate) struct Shell {}

/// Completes a line as a shell would.
struct Completed(RefCell<clap::Command>);

fn commands() -> clap::Command {
    let command = clap::Command::new("tailwater")
        .no_binary_name(true)
        .subcommand_required(true);
    Command::augment_subcommands(command)
}

impl Completer for Completed {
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
        // As a shell has it: the program first.
        words.insert(0, OsString::from("tailwater"));
        let at = words.len() - 1;
        let mut command = self.0.borrow_mut();
        let found = clap_complete::engine::complete(&mut command, words, at, None);
        let found = found.unwrap_or_default().into_iter();
        let found = found.map(|one| one.get_value().to_string_lossy().into_owned() + " ");
        Ok((begins, found.collect()))
    }
}

impl Hinter for Completed {
    type Hint = String;
}
impl Highlighter for Completed {}
impl Validator for Completed {}
impl Helper for Completed {}

impl Shell {
    #[expect(clippy::unused_self, reason = "as every command")]
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let mut editor: Editor<Completed, _> = Editor::new()?;
        // Its own copy has a name to be completed after.
        let completed = commands().no_binary_name(false);
        editor.set_helper(Some(Completed(RefCell::new(completed))));
        // Caught here and not ignored, as a command would inherit that.
        let unread = Arc::new(AtomicBool::new(false));
        signal_hook::flag::register(signal_hook::consts::SIGINT, unread)?;
        loop {
            match editor.readline("tailwater> ") {
                Ok(line) => {
                    // A line that cannot be kept is carried out all the same.
                    let _ = editor.add_history_entry(&line);
                    // What is pasted may have several.
                    for line in line.lines() {
                        if ["exit", "quit"].contains(&line.trim()) {
                            return Ok(());
                        }
                        if let Err(error) = carried_out(line) {
                            notice!("{error}");
                        }
                    }
                }
                // The line is given up, and not the shell.
                Err(ReadlineError::Interrupted) => {}
                Err(ReadlineError::Eof) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// By a process of its own: ctrl-C ends that one, and the shell stays.
fn carried_out(line: &str) -> anyhow::Result<()> {
    let words = shlex::split(line).ok_or_else(|| Usage("a quote is not closed".to_owned()))?;
    if !words.is_empty() {
        // It has said what went wrong.
        std::process::Command::new(std::env::current_exe()?)
            .args(words)
            .status()?;
    }
    Ok(())
}
