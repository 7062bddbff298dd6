//! Rewrites the spellings of Kafka's tools and rpk that clap's aliases cannot express:
//!
//! - connection and output flags before the subcommand: `-b HOST topics list`;
//! - a flag in place of a subcommand: `topics --list`;
//! - a flag in place of an argument: `consume --topic orders`;
//! - a command that rpk has in another place: `topic consume`.

use std::collections::VecDeque;
use std::ffi::OsString;

use clap::Command;

/// The flags that may precede a subcommand. Each takes a value.
const SHARED_FLAGS: [&str; 12] = [
    "-b",
    "--bootstrap",
    "--bootstrap-server",
    "--brokers",
    "--broker-list",
    "-F",
    "--command-config",
    "-X",
    "--command-property",
    "--profile",
    "--admin",
    "--format",
];

/// rpk's command paths, and the top-level command for each.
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

/// Returns the arguments, which start with the program name, in the form that `root` parses. Anything that is not
/// recognized stays as it is, for clap to report.
pub(crate) fn canonical_arguments(root: &Command, arguments: Vec<OsString>) -> Vec<OsString> {
    let mut rest = VecDeque::from(arguments);
    let mut path: Vec<OsString> = rest.pop_front().into_iter().collect();
    let (mut command, mut shared) = (root, Vec::new());
    while command.has_subcommands() {
        take_shared_flags(&mut rest, &mut shared);
        let word = |index| rest.get(index).and_then(|word: &OsString| word.to_str());
        // `security` is not a command here, so it is matched together with the word after it.
        let moved = match (path.len(), word(0), word(1)) {
            (1, Some(parent), Some(name)) => moved_command(root, parent, name).zip(Some(2)),
            (2, Some(name), _) => moved_command(root, command.get_name(), name).zip(Some(1)),
            _ => None,
        };
        if let Some((moved, words)) = moved {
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

fn moved_command<'a>(root: &'a Command, parent: &str, name: &str) -> Option<&'a Command> {
    let mut all = MOVED_COMMANDS.iter();
    let (_, _, moved) =
        all.find(|(old_parent, old_name, _)| (*old_parent, *old_name) == (parent, name))?;
    root.find_subcommand(moved)
}

/// Moves the leading shared flags and their values from `rest` to `shared`.
fn take_shared_flags(rest: &mut VecDeque<OsString>, shared: &mut Vec<OsString>) {
    while let Some(word) = rest.front().and_then(|word| word.to_str()) {
        let has_value = |flag: &&str| {
            let value = word.strip_prefix(*flag);
            value.is_some_and(|value| value.starts_with('=') || flag.len() == 2)
        };
        let words = match SHARED_FLAGS.contains(&word) {
            true => 2,
            false => usize::from(SHARED_FLAGS.iter().any(has_value)),
        };
        if words == 0 || words > rest.len() {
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
    let first = command.get_arguments().find(|it| it.is_positional());
    let stands_for_first =
        |ids: &[&str; 2]| first.is_some_and(|it| ids.contains(&it.get_id().as_str()));
    let Some((name, _)) = ARGUMENT_FLAGS.iter().find(|(_, ids)| stands_for_first(ids)) else {
        return Vec::new();
    };
    let flag = format!("--{name}");
    let (mut values, mut index) = (Vec::new(), 0);
    while let Some(word) = rest.get(index).filter(|word| *word != "--") {
        let found = match word.to_str().and_then(|word| word.strip_prefix(&flag)) {
            Some("") => rest.get(index + 1).cloned().zip(Some(2)),
            Some(suffix) => suffix.strip_prefix('=').map(OsString::from).zip(Some(1)),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::{command, parse};

    fn words(line: &str) -> Vec<OsString> {
        let words = ["tailwater"].into_iter().chain(line.split_whitespace());
        words.map(OsString::from).collect()
    }

    #[test]
    fn rewrites_to_the_canonical_form() {
        let root = command();
        for (typed, canonical) in [
            (
                "-b h --format=json topic -Xa=b ls",
                "topics list -b h --format=json -Xa=b",
            ),
            ("topics --topic t --create", "topics create t"),
            (
                "topics --alter --topic=t --delete k",
                "topics alter t --delete k",
            ),
            ("topic -b h produce --topic t v", "produce t -b h v"),
            ("security user ls", "users list"),
            ("groups --delete --group a --group b", "groups delete a b"),
            ("groups reset g --topic t", "groups reset g --topic t"),
            ("groups delete g --group -y", "groups delete g --group -y"),
            ("produce t -- --topic x", "produce t -- --topic x"),
            ("shadow --admin a --from b", "shadow --admin a --from b"),
            ("topics -b", "topics -b"),
            ("", ""),
        ] {
            assert_eq!(
                canonical_arguments(&root, words(typed)),
                words(canonical),
                "{typed}"
            );
        }
    }

    #[test]
    fn accepts_everyday_kafka_and_rpk_invocations() {
        for line in [
            "topics --bootstrap-server h --create --topic t --partitions 3 --replication-factor 1 --config a=b --if-not-exists",
            "topics --list --exclude-internal --command-config f",
            "topics --alter --topic t --partitions 6",
            "consume --bootstrap-server h --topic t --from-beginning --max-messages 1 --group g --consumer.config f",
            "produce --broker-list h --topic t --producer-property client.id=c --request-required-acks -1",
            "consumer-groups --describe --all-groups --members",
            "groups --reset-offsets --group g --all-topics --to-earliest --dry-run",
            "groups --reset-offsets --group g --topic t --shift-by -2 --execute",
            "configs --entity-type brokers --entity-default --alter --add-config a=b",
            "configs --describe --entity-type topics --entity-name t --all",
            "acls --add --allow-principal User:a --operation Read --topic t --resource-pattern-type PREFIXED",
            "acls --remove --allow-principal User:a --consumer --topic t --group g",
            "acls --list --topic t",
            "transactions --bootstrap-server h describe --transactional-id x",
            "transactions abort --topic t --partition 0 --start-offset 5",
            "--brokers h topic create t -p 3 -r 1 --topic-config a=b",
            "topic alter-config t --set a=b --delete c",
            "topic add-partitions t --num 2",
            "topic trim-prefix t --offset 5 --partitions 0 --no-confirm",
            "topic consume t --offset start --num 1 -g g",
            "group seek g --to start --topics a,b",
            "cluster info -X brokers=h",
            "cluster health",
            "topic create a b -p 3",
            "topic delete a b",
            "groups --list --state",
            "consume --topic t --property print.key=true --formatter-property key.separator=:",
            "produce --topic t --property parse.key=true --reader-property key.separator=:",
            "groups --describe --group g --state",
            "groups --describe --group g --offsets",
            "cluster config get k",
            "cluster txn list",
            "security acl create --allow-principal a --operation read,write --topic t",
            "acl user create a -p env:P",
            "--admin h --format json latency produce",
            "-b h apply export",
        ] {
            if let Err(error) = parse(words(line).into_iter()) {
                panic!("{line}: {error}");
            }
        }
    }
}
