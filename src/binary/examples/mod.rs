//! The examples at the end of each command's help.
//!
//! The examples are in the text files of this directory. They are not attributes of the commands,
//! because all kinds of job share the definitions of their subcommands, but need their own
//! examples. A *section* starts with a command's name in brackets, and a blank line separates its
//! examples:
//!
//! ```text
//! [topics create]
//! # Create a topic with six partitions.
//! tailwater topics create orders -p 6
//! ```
//!
//! The tests check that every command has examples, and that the command line accepts each one.

use std::collections::BTreeMap;

use clap::Command;

/// The files for this edition's commands. A command may have a section in several files.
const FILES: &[&str] = &[
    #[cfg(feature = "tools")]
    include_str!("setup.txt"),
    include_str!("broker.txt"),
    #[cfg(feature = "tools")]
    include_str!("records.txt"),
    #[cfg(feature = "tools")]
    include_str!("cluster.txt"),
    #[cfg(feature = "tools")]
    include_str!("monitoring.txt"),
    #[cfg(feature = "tools")]
    include_str!("security.txt"),
    #[cfg(feature = "tools")]
    include_str!("processing.txt"),
    #[cfg(feature = "tools")]
    include_str!("integration.txt"),
];

/// A command that only groups others shows one example each for this many of its subcommands.
const SUBCOMMAND_EXAMPLES_MAX: usize = 3;

/// The examples by the name of their command, such as `topics create`.
type Sections = BTreeMap<&'static str, Vec<&'static str>>;

/// Adds the examples to the help of every command below `root`.
pub(super) fn attach(root: Command) -> Command {
    let sections = sections();
    root.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        attach_to(command, &name, &sections)
    })
}

/// Adds the examples to the help of the command `name` and of its subcommands.
fn attach_to(command: Command, name: &str, sections: &Sections) -> Command {
    let name_of = |subcommand: &Command| format!("{name} {}", subcommand.get_name());
    let command = command.mut_subcommands(|subcommand| {
        let name = name_of(&subcommand);
        attach_to(subcommand, &name, sections)
    });

    let examples = match sections.get(name) {
        Some(examples) => examples.clone(),
        None => command
            .get_subcommands()
            .filter_map(|subcommand| sections.get(name_of(subcommand).as_str())?.first())
            .take(SUBCOMMAND_EXAMPLES_MAX)
            .copied()
            .collect(),
    };
    if examples.is_empty() {
        return command;
    }

    // A style prints its escape sequence as `{style}`, and the reset sequence as `{style:#}`.
    let header = command.get_styles().get_header();
    let indent = |example: &&str| format!("  {}", example.replace('\n', "\n  "));
    let text = Vec::from_iter(examples.iter().map(indent)).join("\n\n");
    let help = format!("{header}Examples:{header:#}\n{text}");
    command.after_help(help)
}

/// Splits the [`FILES`] into sections, and the sections into examples.
fn sections() -> Sections {
    let mut sections = Sections::new();
    for file in FILES {
        let mut name = "";
        for mut example in file.split_terminator("\n\n") {
            if let Some(heading) = example.strip_prefix('[')
                && let Some(parts) = heading.split_once("]\n")
            {
                (name, example) = parts;
            }
            sections.entry(name).or_default().push(example.trim_end());
        }
    }
    sections
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::binary::command;

    /// Returns the words of the `tailwater` commands in a shell pipeline, without redirections.
    fn invocations(example: &str) -> Vec<Vec<String>> {
        let joined_lines = example.replace("\\\n", "");
        let words = shlex::split(&joined_lines).expect("the quotes are balanced");
        let mut invocations = Vec::new();
        for stage in words.split(|word| word == "|") {
            let words = stage.iter().skip_while(|word| *word != "tailwater");
            let words = words.take_while(|word| !matches!(word.as_str(), "<" | ">"));
            invocations.push(Vec::from_iter(words.cloned()));
        }
        invocations.retain(|words| !words.is_empty());
        invocations
    }

    #[test]
    fn every_command_has_examples() {
        let root = command();
        let mut pending = Vec::from_iter(root.get_subcommands().map(|top| (String::new(), top)));
        let mut without_examples = Vec::new();
        while let Some((parents, command)) = pending.pop() {
            if command.is_hide_set() {
                continue;
            }

            let name = format!("{parents}{} ", command.get_name());
            pending.extend(command.get_subcommands().map(|child| (name.clone(), child)));
            if command.get_after_help().is_none() {
                without_examples.push(name);
            }
        }
        assert!(
            without_examples.is_empty(),
            "add examples to src/binary/examples for {without_examples:?}"
        );
    }

    #[test]
    fn every_example_is_a_valid_use_of_its_command() {
        let mut root = command();
        let mut problems = Vec::new();
        for (name, examples) in sections() {
            for example in examples {
                let mut used_commands = Vec::new();
                for words in invocations(example) {
                    match root.try_get_matches_from_mut(words) {
                        Ok(matches) => used_commands.push(command_name(&matches)),
                        Err(error) => problems.push(format!("{example}\n{error}")),
                    }
                }
                if !example.starts_with("# ") || !used_commands.iter().any(|used| used == name) {
                    problems.push(format!(
                        "{example}\nexpected a comment and a use of `{name}`"
                    ));
                }
            }
        }
        assert!(problems.is_empty(), "{}", problems.join("\n\n"));
    }

    /// Returns the full name of the selected command, such as `topics create`.
    fn command_name(mut matches: &clap::ArgMatches) -> String {
        let mut names = Vec::new();
        while let Some((name, sub_matches)) = matches.subcommand() {
            names.push(name);
            matches = sub_matches;
        }
        names.join(" ")
    }
}
