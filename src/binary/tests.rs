//! Tests of the assembled command line.

use std::path::PathBuf;

use clap::ArgMatches;
use tailwater_settings::{CommandLine, example, set_by_kubernetes};

use super::*;

fn parsed(words: &[&str]) -> Result<ArgMatches, clap::Error> {
    command().try_get_matches_from(words)
}

fn subcommand(words: &[&str]) -> (CommandLine, ArgMatches) {
    let (_, matches) = parsed(words).unwrap().remove_subcommand().unwrap();
    (CommandLine::of(&matches, service_keys()), matches)
}

#[test]
fn key_table_generates_valid_clap_command() {
    command().debug_assert();
}

#[test]
fn help_lists_every_command_in_one_group() {
    let help = command().render_help().to_string();
    for command in command()
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let name = command.get_name();
        let count = help.matches(&format!("\n  {name} ")).count();
        assert_eq!(count, 1, "list `{name}` in one group in help.rs");
    }
}

#[test]
fn help_says_which_commands_need_the_full_edition() {
    let text = command().render_help().to_string();
    let parts = text.split_once("(needs a server of the full edition)");
    assert_eq!(parts.is_some(), help::LACKS_ANALYTICS, "{text}");

    if let Some((before, after)) = parts {
        for name in ["topics", "schemas", "fleet", "completions"] {
            assert!(before.contains(&format!("\n  {name} ")), "{name}");
        }
        for name in ["query", "views", "sinks", "connectors"] {
            assert!(after.contains(&format!("\n  {name} ")), "{name}");
        }
        assert!(after.contains("--features full"), "{text}");
    }
}

/// Returns the text that `tailwater serve` prints for `-h` or `--help`.
fn serve_help(flag: &str) -> String {
    let output = parsed(&["tailwater", "serve", flag]).unwrap_err();
    assert_eq!(output.kind(), clap::error::ErrorKind::DisplayHelp);
    output.to_string()
}

#[test]
fn short_help_of_serve_shows_only_common_flags() {
    let text = serve_help("-h");
    let shown_keys: Vec<_> = tailwater_settings::keys(service_keys())
        .map(|key| key.name)
        .filter(|name| text.contains(&format!("  --{name} ")))
        .collect();
    assert!(shown_keys.len() <= 12, "{shown_keys:?}");
    for name in ["listen", "data-dir", "shards", "poll", "services"] {
        assert!(shown_keys.contains(&name), "{name}");
    }
    assert!(text.contains("Examples:"), "{text}");
    assert!(text.contains("`tailwater serve --help`"), "{text}");
}

#[test]
fn long_help_of_serve_shows_every_flag() {
    let text = serve_help("--help");
    for key in tailwater_settings::keys(service_keys()) {
        let name = key.name;
        assert!(text.contains(&format!("  --{name} ")), "{name}");
    }
    assert!(text.contains("Examples:"), "{text}");
    assert!(!text.contains("`tailwater serve --help`"), "{text}");
}

#[test]
fn every_key_has_a_help_heading() {
    for key in tailwater_settings::keys(service_keys()) {
        assert!(key.flag().get_help_heading().is_some(), "{}", key.name);
    }
}

#[test]
fn every_command_that_prints_data_takes_format_json() {
    // These run until they are stopped, ask questions, or print only a file or a confirmation.
    const WITHOUT_DATA: [&str; 10] = [
        "serve",
        "services",
        "shell",
        "quickstart",
        "config",
        "completions",
        "reference",
        "keys generate",
        "keys rotate",
        "keys new-ca",
    ];
    let mut root = command().disable_help_subcommand(true);
    root.build();
    let mut pending = Vec::from_iter(root.get_subcommands());
    while let Some(command) = pending.pop() {
        pending.extend(command.get_subcommands());
        if command.is_subcommand_required_set() {
            continue;
        }
        let (_, path) = command.get_bin_name().unwrap().split_once(' ').unwrap();
        let flags = command.get_arguments();
        let mut formats = flags
            .filter(|flag| flag.get_long() == Some("format"))
            .flat_map(Arg::get_possible_values);
        let has_json = formats.any(|format| format.get_name() == "json");
        assert_eq!(has_json, !WITHOUT_DATA.contains(&path), "{path}");
    }
}

#[test]
fn parses_flags_and_set_pairs() {
    let words = [
        "tailwater",
        "serve",
        "--shards",
        "2",
        "--set",
        "num.partitions=3",
        "--config",
        "f",
    ];
    let (line, _) = subcommand(&words);
    assert_eq!(line.flags, [("shards", "2".to_owned())]);
    assert_eq!(line.pairs, ["num.partitions=3"]);
    assert_eq!(line.file, Some(PathBuf::from("f")));
}

#[test]
fn boolean_flag_value_is_optional() {
    for (words, value) in [
        (&["--shard-direct", "--shards", "2"][..], "true"),
        (&["--shards", "2", "--shard-direct"], "true"),
        (&["--shard-direct", "false", "--shards", "2"], "false"),
    ] {
        let words: Vec<_> = ["tailwater", "serve"]
            .iter()
            .chain(words)
            .copied()
            .collect();
        let (line, _) = subcommand(&words);
        let shards = ("shards", "2".to_owned());
        assert_eq!(line.flags, [shards, ("shard-direct", value.to_owned())]);
    }
}

#[test]
fn doctor_accepts_serve_flags() {
    let words = ["tailwater", "doctor", "--json", "--shards", "2"];
    let (line, matches) = subcommand(&words);
    assert!(matches.get_flag("json"));
    assert_eq!(line.flags, [("shards", "2".to_owned())]);
}

#[test]
fn cluster_id_may_start_with_a_hyphen() {
    let id = "-FW5pZofSUepYpQZQJJBbA";
    parsed(&["tailwater", "verify", "file:///b", "--cluster-id", id]).unwrap();
    parsed(&["tailwater", "serve", "--read-only-cluster-id", id]).unwrap();
}

#[test]
#[cfg(feature = "tools")]
fn restore_needs_a_data_directory_except_in_a_dry_run() {
    assert!(parsed(&["tailwater", "restore", "file:///b"]).is_err());
    parsed(&["tailwater", "restore", "file:///b", "--dry-run"]).unwrap();
}

#[test]
#[cfg(feature = "tools")]
fn nodes_flag_is_rejected_without_playground() {
    let serve = ["tailwater", "serve", "--nodes", "3"];
    for flags in [
        &[][..],
        &["--data-dir", "d"],
        &["--in-memory"],
        &["--secure"],
    ] {
        let words = [&serve[..], flags].concat();
        assert!(parsed(&words).is_err(), "{flags:?}");
    }
    parsed(&["tailwater", "serve", "--nodes", "3", "--playground"]).unwrap();
}

#[test]
#[cfg(feature = "tools")]
fn restore_under_a_new_name_needs_a_topic() {
    let restore = [
        "tailwater",
        "restore",
        "file:///b",
        "--dry-run",
        "--as",
        "n",
    ];
    assert!(parsed(&[&restore[..], &["--cluster"]].concat()).is_err());
    parsed(&[&restore[..], &["--topic", "t"]].concat()).unwrap();
}

#[test]
fn unknown_flag_is_rejected() {
    assert!(parsed(&["tailwater", "serve", "--shard", "2"]).is_err());
    assert!(parsed(&["tailwater", "config"]).is_err());
}

#[test]
fn every_edition_has_the_keys_of_all_services() {
    let (line, _) = subcommand(&[
        "tailwater",
        "serve",
        "--set",
        "analytics-dir=/a",
        "--console",
        "h:1",
    ]);
    let settings = tailwater_node::settings(&line).unwrap();
    assert!(settings.is_set("analytics-dir") && settings.is_set("console"));
    assert!(example(service_keys(), std::iter::empty()).contains("#analytics-dir = "));
}

#[test]
fn no_service_key_collides_with_kubernetes_variables() {
    for key in service_keys() {
        let variable = key.name.to_uppercase().replace('-', "_");
        for value in ["10.0.0.7", "9092", "tcp://10.0.0.7:9092", "tcp"] {
            assert!(!set_by_kubernetes(&variable, value), "{variable}");
        }
    }
}
