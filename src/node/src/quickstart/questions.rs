//! Gets the answer to each question of `tailwater quickstart`: from its flag, or else from the
//! terminal, or else from its default.

use std::fmt::Display;
use std::io::{self, BufRead, Write};

use tailwater_terminal::{Usage, one_line};

/// The source of the answers that no flag gave.
pub(super) struct Questions<'a> {
    /// The terminal's input and output, or `None` to use the defaults.
    pub(super) terminal: Option<(&'a mut dyn BufRead, &'a mut dyn Write)>,
}

/// A question, and the flag that also answers it.
pub(super) struct Question<'a> {
    pub(super) flag: &'static str,
    pub(super) text: &'a str,
    /// The value of the flag.
    pub(super) given: Option<&'a str>,
    pub(super) default: Option<&'a str>,
}

impl Questions<'_> {
    /// Returns the flag's value or else the user's answer, which is requested again until `parse`
    /// accepts it.
    pub(super) fn ask<T, E: Display>(
        &mut self,
        question: &Question<'_>,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> anyhow::Result<T> {
        let Question {
            flag,
            text,
            given,
            default,
        } = *question;

        // A flag's value is used without asking. So is the default if there is no terminal.
        let terminal = if given.is_some() {
            None
        } else {
            self.terminal.as_mut()
        };
        let Some((input, output)) = terminal else {
            let missing = || {
                Usage(format!(
                    "{flag} is required without a terminal or with --yes"
                ))
            };
            let value = given.or(default).ok_or_else(missing)?;
            let invalid = |reason| Usage(format!("invalid {flag} `{value}`: {reason}"));
            return Ok(parse(value).map_err(invalid)?);
        };

        let hint = default.map_or_else(String::new, |default| format!(" [{default}]"));
        loop {
            write!(output, "{text}{hint}: ")?;
            output.flush()?;
            let Some(line) = read_line(input)? else {
                writeln!(output)?;
                return Err(Usage("the input ended; nothing was written".to_owned()).into());
            };

            let answer = Some(line.trim()).filter(|answer| !answer.is_empty());
            match parse(answer.or(default).unwrap_or_default()) {
                Ok(value) => return Ok(value),
                Err(reason) => writeln!(output, "  {}", one_line(&reason.to_string()))?,
            }
        }
    }
}

fn read_line(input: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut line = String::new();
    Ok((input.read_line(&mut line)? > 0).then_some(line))
}
