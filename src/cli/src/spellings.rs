//! Rewrites the spellings of Kafka's tools and rpk that clap's aliases cannot express:
//!
//! - connection and output flags before the subcommand: `-b HOST topics list`;
//! - a flag in place of a subcommand: `topics --list`;
//! - a flag in place of an argument: `consume --topic orders`;
//! - a command that rpk has in another place: `topic consume`.

use std::collections::VecDeque;
use std::ffi::OsString;

use clap::Command;

/// The flags that may precede a subcommand, besides `--no-color`. Each takes a value.
const SHARED_FLAGS: [&str; 13] = [
    "-b",
    "--bootstrap",
    "--bootstrap-server",
    "--brokers",
    "--broker-list",
    "-F",
    "--command-config",
    "-X",
    "--command-property",
    "-P",
    "--profile",
    "--admin",
    "--format",
];

/// The commands that rpk, Redpanda's command line, has in another place. Each entry is the parent
/// command, the subcommand, and our top-level command for that pair.
const MOVED_COMMANDS: [(&str, &str, &str); 10] = [
    ("topics", "consume", "consume"),
    ("topics", "produce", "produce"),
    ("cluster", "info", "info"),
    ("cluster", "metadata", "info"),
    ("cluster", "config", "configs"),
    ("cluster", "quotas", "quotas"),
    ("cluster", "txn", "transactions"),
    ("acls", "user", "users"),
    ("security", "acl", "acls"),
    ("security", "user", "users"),
];

/// The commands whose counterparts among Kafka's tools take their action as a flag.
const WITH_ACTION_FLAGS: [&str; 4] = ["topics", "groups", "configs", "acls"];

/// Flags of Kafka's tools, and the IDs of the first argument that each can stand for.
const ARGUMENT_FLAGS: [(&str, [&str; 2]); 3] = [
    ("topic", ["topic", "topics"]),
    ("group", ["group", "groups"]),
    ("transactional-id", ["transactional_id", "transactional_id"]),
];

/// Rewrites the arguments, which start with the program name, to the form that `root` parses: the
/// subcommands, then the positional values, the shared flags, and everything else. For example, `-b
/// HOST topics --describe --topic orders` becomes `topics describe orders -b HOST`.
///
/// Anything that is not recognized stays as it is, for clap to report.
pub fn canonical_arguments(root: &Command, arguments: Vec<OsString>) -> Vec<OsString> {
    let mut rest = VecDeque::from(arguments);
    let mut path: Vec<OsString> = rest.pop_front().into_iter().collect();
    let mut command = root;
    let mut shared = Vec::new();

    // Descend through the command tree, one subcommand per iteration.
    while command.has_subcommands() {
        take_shared_flags(&mut rest, &mut shared);
        let word = |index| rest.get(index).and_then(|word: &OsString| word.to_str());

        // Look for one of rpk's command paths, and count the words that it takes from `rest`. At
        // the root (`path` has only the program's name), match the next two words, because
        // `security` is not a command here. One level down, match the current command and the next
        // word.
        let (moved, words) = match (path.len(), word(0), word(1)) {
            (1, Some(parent), Some(name)) => (moved_command(root, parent, name), 2),
            (2, Some(name), _) => (moved_command(root, command.get_name(), name), 1),
            _ => (None, 0),
        };

        if let Some(moved) = moved {
            rest.drain(..words);
            path.truncate(1);
            command = moved;
        } else if let Some(next) = word(0).and_then(|name| command.find_subcommand(name)) {
            rest.pop_front();
            command = next;
        } else if let Some((index, next)) = action_flag(command, &rest) {
            rest.remove(index);
            command = next;
        } else {
            break;
        }
        path.push(command.get_name().into());
    }

    path.extend(take_argument_flags(command, &mut rest));
    path.into_iter().chain(shared).chain(rest).collect()
}

/// Returns the top-level command for rpk's `parent name`, if [`MOVED_COMMANDS`] has an entry for
/// it.
fn moved_command<'a>(root: &'a Command, parent: &str, name: &str) -> Option<&'a Command> {
    let mut all = MOVED_COMMANDS.iter();
    let (_, _, moved) =
        all.find(|(old_parent, old_name, _)| (*old_parent, *old_name) == (parent, name))?;
    root.find_subcommand(moved)
}

/// Moves the leading shared flags and their values from `rest` to `shared`.
fn take_shared_flags(rest: &mut VecDeque<OsString>, shared: &mut Vec<OsString>) {
    while let Some(word) = rest.front().and_then(|word| word.to_str()) {
        // A value may be attached to its flag: `--format=json`, or `-bHOST` for a short flag.
        let has_value = |flag: &&str| {
            let value = word.strip_prefix(*flag);
            value.is_some_and(|value| value.starts_with('=') || flag.len() == 2)
        };

        let words = if SHARED_FLAGS.contains(&word) {
            2
        } else if word == "--no-color" || SHARED_FLAGS.iter().any(has_value) {
            1
        } else {
            return;
        };
        if words > rest.len() {
            return;
        }
        shared.extend(rest.drain(..words));
    }
}

/// Finds the first flag that names a subcommand, such as `--list`.
fn action_flag<'a>(
    command: &'a Command,
    rest: &VecDeque<OsString>,
) -> Option<(usize, &'a Command)> {
    if !WITH_ACTION_FLAGS.contains(&command.get_name()) {
        return None;
    }
    let mut words = rest.iter().take_while(|word| *word != "--").enumerate();
    words.find_map(|(index, word)| {
        let name = word.to_str()?.strip_prefix("--")?;
        Some((index, command.find_subcommand(name)?))
    })
}

/// Removes the flags that stand for the command's first argument, and returns their values.
fn take_argument_flags(command: &Command, rest: &mut VecDeque<OsString>) -> Vec<OsString> {
    let first = command
        .get_arguments()
        .find(|argument| argument.is_positional());
    let stands_for_first =
        |ids: &[&str; 2]| first.is_some_and(|argument| ids.contains(&argument.get_id().as_str()));
    let Some((name, _)) = ARGUMENT_FLAGS.iter().find(|(_, ids)| stands_for_first(ids)) else {
        return Vec::new();
    };

    let flag = format!("--{name}");
    let mut values = Vec::new();
    let mut index = 0;
    while let Some(word) = rest.get(index).filter(|word| *word != "--") {
        // Find the value of `--flag VALUE` or `--flag=VALUE`, and the number of words that it
        // spans.
        let found = match word.to_str().and_then(|word| word.strip_prefix(&flag)) {
            Some("") => rest.get(index + 1).map(|value| (value.clone(), 2)),
            Some(suffix) => suffix
                .strip_prefix('=')
                .map(|value| (OsString::from(value), 1)),
            None => None,
        };

        // As an argument, a value such as `-y` would be read as a flag.
        match found.filter(|(value, _)| !value.as_encoded_bytes().starts_with(b"-")) {
            Some((value, words)) => {
                values.push(value);
                rest.drain(index..index + words);
            }
            None => index += 1,
        }
    }
    values
}
