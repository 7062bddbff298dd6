//! Rewrites the spellings of Kafka's tools, rpk and other brokers that clap's aliases cannot
//! express:
//!
//! - connection and output flags before the subcommand: `-b HOST topics list`;
//! - a flag in place of a subcommand: `topics --list`;
//! - a flag in place of an argument: `consume --topic orders`;
//! - another name for an option of `consume`: `consume orders --show-keys -f`;
//! - a flag in place of a topic configuration: `topics alter orders --retention-ms 1000`;
//! - a command that another tool has in another place: `topic consume`.
//!
//! A flag that has no direct counterpart stays an error, and [`with_advice`] makes that error say
//! what to use instead.

use std::collections::VecDeque;
use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ErrorKind};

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

/// Flags of `consume` that other brokers have, and the option that each stands for.
const CONSUME_FLAGS: [(&str, &str); 3] = [
    ("--show-keys", "--property=print.key=true"),
    ("--show-offsets", "--property=print.offset=true"),
    ("--show-timestamps", "--property=print.timestamp=true"),
];

/// Flags of Kafka's tools, and the IDs of the first argument that each can stand for.
const ARGUMENT_FLAGS: [(&str, [&str; 2]); 3] = [
    ("topic", ["topic", "topics"]),
    ("group", ["group", "groups"]),
    ("transactional-id", ["transactional_id", "transactional_id"]),
];

/// Flags of `topics create` and `topics alter`, and the topic configuration that each sets.
const TOPIC_CONFIG_FLAGS: [(&str, &str); 1] = [("--retention-ms", "retention.ms")];

/// Flags of other tools that cannot be rewritten, and what to use instead.
const UNSUPPORTED_FLAGS: [(&[&str], &str); 2] = [
    (
        // The addresses of seed nodes do not say which node has which ID.
        &["--seed-nodes", "--seeds"],
        "give every node the IDs and cluster listeners of the voters, as in `tailwater serve \
         --node-id 1 --voters 1@h1:9093,2@h2:9093,3@h3:9093`",
    ),
    (
        &["--under-replicated-partitions", "--unavailable-partitions"],
        "list the unhealthy partitions with `tailwater cluster status --all`",
    ),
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

    if path.get(1).is_some_and(|name| name == "topics") {
        rewrite_topic_config_flags(command, &mut rest);
    }

    // `serve --generate-config` is `config --example`.
    if command.get_name() == "serve"
        && let Some(flag) = rest.iter_mut().find(|word| *word == "--generate-config")
    {
        *flag = "--example".into();
        path.truncate(1);
        path.push("config".into());
    }

    if command.get_name() == "consume" {
        rewrite_consume_flags(&mut rest);
    }

    path.extend(take_argument_flags(command, &mut rest));
    path.into_iter().chain(shared).chain(rest).collect()
}

/// Replaces clap's error about a flag that only other tools have with one that says what to use
/// instead. Returns any other error unchanged.
pub fn with_advice(root: &Command, error: clap::Error) -> clap::Error {
    if error.kind() != ErrorKind::UnknownArgument {
        return error;
    }
    let Some(flag) = error.get(ContextKind::InvalidArg).map(ToString::to_string) else {
        return error;
    };

    for (flags, advice) in UNSUPPORTED_FLAGS {
        if flags.contains(&flag.as_str()) {
            let message = format!("Tailwater has no flag {flag}: {advice}\n");
            return clap::Error::raw(ErrorKind::UnknownArgument, message).with_cmd(root);
        }
    }
    error
}

/// Replaces each of the [`TOPIC_CONFIG_FLAGS`] and its value with `--config KEY=VALUE`, if the
/// command has `--config`.
fn rewrite_topic_config_flags(command: &Command, rest: &mut VecDeque<OsString>) {
    if !command
        .get_arguments()
        .any(|flag| flag.get_id() == "config")
    {
        return;
    }

    let mut words = std::mem::take(rest);
    while let Some(word) = words.pop_front() {
        let text = word.to_str().unwrap_or_default();
        let (flag, attached_value) = match text.split_once('=') {
            Some((flag, value)) => (flag, Some(OsString::from(value))),
            None => (text, None),
        };
        let Some((_, key)) = TOPIC_CONFIG_FLAGS.iter().find(|(name, _)| *name == flag) else {
            rest.push_back(word);
            continue;
        };

        // The value may be negative, as in `--retention-ms -1`. If the value is missing, clap
        // reports that `--config` needs one.
        rest.push_back("--config".into());
        let is_value = |next: &mut OsString| !next.as_encoded_bytes().starts_with(b"--");
        if let Some(value) = attached_value.or_else(|| words.pop_front_if(is_value)) {
            let mut setting = OsString::from(format!("{key}="));
            setting.push(value);
            rest.push_back(setting);
        }
    }
}

/// Returns the top-level command for rpk's `parent name`, if [`MOVED_COMMANDS`] has an entry for
/// it.
fn moved_command<'a>(root: &'a Command, parent: &str, name: &str) -> Option<&'a Command> {
    let mut all = MOVED_COMMANDS.iter();
    let (_, _, moved) =
        all.find(|(old_parent, old_name, _)| (*old_parent, *old_name) == (parent, name))?;
    root.find_subcommand(moved)
}

/// Replaces the [`CONSUME_FLAGS`], and a `-f` that has no format string, which means `--follow`.
fn rewrite_consume_flags(rest: &mut VecDeque<OsString>) {
    // A format string may start with a dash too, but a flag's name has no placeholder.
    let is_flag = |word: &OsString| {
        let name = word.as_encoded_bytes().split(|byte| *byte == b'=').next();
        name.is_some_and(|name| name.starts_with(b"-") && !name.contains(&b'%'))
    };

    for index in 0..rest.len() {
        let word = &rest[index];
        if word == "--" {
            return;
        }
        if word == "-f" && rest.get(index + 1).is_none_or(is_flag) {
            rest[index] = "--follow".into();
        } else if let Some((_, option)) = CONSUME_FLAGS.iter().find(|(flag, _)| word == flag) {
            rest[index] = option.into();
        }
    }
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
