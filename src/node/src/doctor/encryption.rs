//! Checks of encryption at rest: whether the master key fits the data directory, and where it is kept.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use tailwater_server::ServerConfig;
use tailwater_settings::Settings;

use super::finding::Finding;
use super::nearest_existing_dir;
use crate::encryption::{check_keys, key_files};

const CHECK: &str = "encryption";

/// Returns no findings unless a master key is configured.
pub(super) fn run_checks(config: &ServerConfig, settings: &Settings) -> Vec<Finding> {
    let Some(keys) = &config.encryption else {
        return Vec::new();
    };
    let data_dir = &config.data_dir;
    let id = keys.current_id();
    let is_initialized = data_dir.join("root").exists();
    let mut findings = vec![match is_initialized.then(|| check_keys(data_dir, keys)) {
        None => Finding::ok(
            CHECK,
            format!("the new data directory will use master key {id}"),
        ),
        Some(Ok(())) => Finding::ok(CHECK, "every key in the data directory can be unwrapped"),
        Some(Err(error)) => Finding::problem(
            CHECK,
            error,
            "check --encryption-key",
            "the broker cannot start",
        ),
    }];
    findings.extend(key_files(settings).filter_map(|file| check_key_file(&file, data_dir)));
    findings
}

fn check_key_file(file: &Path, data_dir: &Path) -> Option<Finding> {
    let key = std::fs::metadata(file).ok()?;
    let shown = file.display();
    if key.mode() & 0o077 != 0 {
        return Some(Finding::problem(
            CHECK,
            format!("{shown} is accessible to users other than its owner"),
            format!("chmod 600 {shown}"),
            "anyone with the master key can decrypt all data",
        ));
    }
    let data = std::fs::metadata(nearest_existing_dir(data_dir)).ok()?;
    (key.dev() == data.dev()).then(|| {
        Finding::advice(
            CHECK,
            format!("{shown} is on the same file system as the data directory"),
            "keep the key on another device, or fetch it from a KMS with command:",
            "whoever has the disk also has its key",
        )
    })
}
