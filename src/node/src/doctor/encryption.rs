//! The checks of encryption at rest in `tailwater doctor`.
//!
//! The data directory stores its data keys *wrapped*, that is, encrypted with the operator's
//! *master key*. [`run_checks`] checks that the configured master key can unwrap them, and that the
//! master key's file is kept safely.

use super::access::GROUP_AND_OTHER_PERMISSIONS;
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

    // Only a data directory that a broker has used has the file `root`, and any keys to unwrap.
    let first = if data_dir.join("root").exists() {
        match check_keys(data_dir, keys) {
            Ok(()) => Finding::ok(CHECK, "every key in the data directory can be unwrapped"),
            Err(error) => Finding::problem(
                CHECK,
                error.to_string(),
                "check --encryption-key",
                "the broker cannot start",
            ),
        }
    } else {
        Finding::ok(
            CHECK,
            format!("the new data directory will use master key {id}"),
        )
    };

    let mut findings = vec![first];
    findings.extend(key_files(settings).filter_map(|file| check_key_file(&file, data_dir)));
    findings
}

/// Returns a finding if other users can access a master key's file, or if the file is on the same
/// device as the data.
fn check_key_file(file: &Path, data_dir: &Path) -> Option<Finding> {
    let key = std::fs::metadata(file).ok()?;
    let shown = file.display();
    if key.mode() & GROUP_AND_OTHER_PERMISSIONS != 0 {
        return Some(Finding::problem(
            CHECK,
            format!("{shown} is accessible to users other than its owner"),
            format!("chmod 600 {shown}"),
            "anyone with the master key can decrypt all data",
        ));
    }

    let data = std::fs::metadata(nearest_existing_dir(data_dir)).ok()?;
    if key.dev() != data.dev() {
        return None;
    }
    Some(Finding::advice(
        CHECK,
        format!("{shown} is on the same file system as the data directory"),
        "keep the key on another device, or fetch it from a KMS with --encryption-key \
         command:COMMAND",
        "whoever has the disk also has its key",
    ))
}
