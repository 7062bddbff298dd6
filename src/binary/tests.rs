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
