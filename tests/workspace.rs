//! The dependency rules of the workspace, which let it build in parts. See
//! `docs/internals/builds.md`.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde_json::Value;

/// The crates that run a broker. Every other crate of the broker depends on `tailwater-shards`, or
/// is plain logic.
const BROKER: &[&str] = &[
    "tailwater-shards",
    "tailwater-storage",
    "tailwater-server",
    "tailwater-node",
];
const COMMANDS: &str = "tailwater-cli";
const HOST: &str = "tailwater-service-host";
/// Programs that test or measure the others, and may depend on anything.
const TOOL_DIRECTORIES: &[&str] = &["tests/", "perf/", "benches/"];

fn cargo(arguments: &str) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments.split(' '))
        .args(["--locked", "--color=never"])
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the crates of a build, each as `NAME vVERSION FEATURES`.
fn crates_of(selection: &str) -> BTreeSet<String> {
    let tree = cargo(&format!(
        "tree --prefix=none --format={{p}}[{{f}}] {selection}"
    ));
    tree.lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

fn names_of(selection: &str) -> BTreeSet<String> {
    crates_of(selection)
        .iter()
        .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()))
        .collect()
}

struct Member {
    /// The path of the manifest, relative to the root.
    manifest: String,
    is_default: bool,
    /// The members that it depends on, with any features, outside its tests.
    dependencies: Vec<String>,
    has_workspace_hack: bool,
}

struct Workspace(BTreeMap<String, Member>);

impl Workspace {
    fn read() -> Workspace {
        let metadata: Value =
            serde_json::from_str(&cargo("metadata --no-deps --format-version=1")).unwrap();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let root = text(&metadata["workspace_root"]) + "/";
        let defaults = metadata["workspace_default_members"].as_array().unwrap();
        let members = metadata["packages"]
            .as_array()
            .unwrap()
            .iter()
            .map(|package| {
                let all = package["dependencies"].as_array().unwrap();
                let linked = all
                    .iter()
                    .filter(|on| on["path"].is_string() && on["kind"] != "dev");
                let member = Member {
                    manifest: text(&package["manifest_path"]).replacen(&root, "", 1),
                    is_default: defaults.contains(&package["id"]),
                    dependencies: linked.map(|on| text(&on["name"])).collect(),
                    has_workspace_hack: all.iter().any(|on| on["name"] == "workspace-hack"),
                };
                (text(&package["name"]), member)
            });
        Workspace(members.collect())
    }

    /// Returns the members below any of `directories`.
    fn below(&self, directories: &[&str]) -> Vec<&str> {
        let is_below = |member: &Member| {
            directories
                .iter()
                .any(|directory| member.manifest.starts_with(directory))
        };
        self.0
            .iter()
            .filter(|(_, member)| is_below(member))
            .map(|(name, _)| name.as_str())
            .collect()
    }

    /// Returns the services that the binary links.
    fn services(&self) -> Vec<&str> {
        let mut services = self.below(&["src/services/"]);
        services.retain(|name| self.0["tailwater"].dependencies.iter().any(|on| on == name));
        services.retain(|name| ![HOST, "tailwater-service"].contains(name));
        services
    }

    /// Returns a chain of dependencies from one member to another.
    fn path(&self, from: &str, to: &str) -> Option<String> {
        let mut visited = BTreeSet::new();
        let mut pending = vec![(from, from.to_owned())];
        while let Some((name, path)) = pending.pop() {
            for next in &self.0[name].dependencies {
                let path = format!("{path} -> {next}");
                if next == to {
                    return Some(path);
                }
                if visited.insert(next) {
                    pending.push((next, path));
                }
            }
        }
        None
    }

    #[track_caller]
    fn forbid(&self, dependents: &[&str], dependencies: &[&str]) {
        assert!(!dependents.is_empty() && !dependencies.is_empty());
        for to in dependencies {
            assert!(self.0.contains_key(*to), "no crate is named {to}");
            if let Some(path) = dependents.iter().find_map(|from| self.path(from, to)) {
                panic!("forbidden dependency: {path}");
            }
        }
    }
}

#[test]
#[should_panic(expected = "forbidden dependency: tailwater-c -> ")]
fn indirect_dependency_is_reported() {
    Workspace::read().forbid(&["tailwater-c"], &["tailwater-raft"]);
}

#[test]
fn broker_does_not_depend_on_commands_or_services() {
    let workspace = Workspace::read();
    workspace.forbid(BROKER, &[COMMANDS]);
    workspace.forbid(BROKER, &workspace.below(&["src/services/", "src/schema/"]));
}

#[test]
fn commands_do_not_depend_on_broker_or_services() {
    let workspace = Workspace::read();
    workspace.forbid(&[COMMANDS], BROKER);
    workspace.forbid(&[COMMANDS], &workspace.services());
}

#[test]
fn services_do_not_depend_on_broker_commands_or_each_other() {
    let workspace = Workspace::read();
    let crates = workspace.below(&["src/services/", "src/schema/"]);
    workspace.forbid(&crates, BROKER);
    workspace.forbid(&crates, &[COMMANDS]);
    workspace.forbid(&crates, &workspace.services());
}

#[test]
fn shared_crates_do_not_depend_on_broker() {
    let shared = [
        "tailwater-client",
        "tailwater-cloud",
        "tailwater-load",
        "tailwater-metadata",
        "tailwater-settings",
        "tailwater-terminal",
    ];
    Workspace::read().forbid(&shared, BROKER);
}

#[test]
fn embedded_libraries_compile_no_commands_or_services() {
    let workspace = Workspace::read();
    let mut unwanted = workspace.below(&["src/services/", "src/schema/"]);
    unwanted.extend([COMMANDS, "workspace-hack"]);
    for library in ["tailwater --no-default-features", "tailwater-c"] {
        let compiled = names_of(&format!("--edges=no-dev -p {library}"));
        assert!(compiled.contains("tailwater-node"));
        for name in &unwanted {
            assert!(!compiled.contains(*name), "{library} compiles {name}");
        }
    }
}

#[test]
fn edge_site_compiles_no_sql() {
    let compiled = names_of("--edges=no-dev -p tailwater --features=edge,mqtt");
    assert!(compiled.contains("tailwater-edge"));
    for name in [
        "datafusion",
        "arrow-schema",
        "tantivy",
        "wasmtime",
        "tailwater-jobs",
    ] {
        assert!(!compiled.contains(name), "an edge site compiles {name}");
    }
}

#[test]
fn default_members_are_the_default_edition() {
    let workspace = Workspace::read();
    let linked = names_of("--edges=no-dev -p tailwater -p tailwater-c");
    let tools = workspace.below(TOOL_DIRECTORIES);
    for (name, member) in &workspace.0 {
        if name != "workspace-hack" && !tools.contains(&name.as_str()) {
            assert_eq!(
                member.is_default,
                linked.contains(name),
                "{name} must be in default-members exactly if the default edition links it"
            );
        }
    }
    let tested = names_of("--edges=normal,build,dev");
    for name in [
        "arrow-schema",
        "candle-core",
        "object_store",
        "reqwest",
        "tantivy",
    ] {
        assert!(
            !tested.contains(name),
            "`cargo test` compiles {name}, which only the full edition needs"
        );
    }
    for name in ["criterion", "loom", "rdkafka-sys", "tailwater-sim"] {
        assert!(
            !tested.contains(name),
            "`cargo test` compiles {name}: move the tests that need it out of the default members"
        );
    }
}

#[test]
fn tests_use_the_same_profile_as_the_binary() {
    assert!(
        !include_str!("../Cargo.toml").contains("[profile.test"),
        "`cargo test` would compile crates again: put the setting in tests/optimized.toml"
    );
}

#[test]
fn tests_use_the_same_features_as_the_binary() {
    for (name, member) in &Workspace::read().0 {
        assert!(
            member.has_workspace_hack || name == "workspace-hack",
            "add workspace-hack to the dev-dependencies of {name}"
        );
    }
    let built = crates_of("--edges=no-dev -p tailwater");
    let tested = crates_of("--edges=normal,build,dev");
    let recompiled: Vec<_> = built.difference(&tested).collect();
    assert!(
        recompiled.is_empty(),
        "run `tests/cargo-tool hakari generate`, or `cargo test` recompiles {recompiled:#?}"
    );
}
