//! Plans, applies and reverts the kernel settings that lower the latency of *shards*, the broker's
//! threads that are each pinned to a CPU.
//!
//! `tailwater tune` calls [`plan`] to list the files in /proc and /sys that should change. With
//! `--apply-host`, [`apply`] saves their current values to a JSON file and writes the new ones.
//! With `--revert-host`, [`revert`] writes the saved values back.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use anyhow::{anyhow, bail};

use crate::doctor::system::{System, cores, list};

const CPUS: &str = "/sys/devices/system/cpu";
const NUMA_BALANCING: &str = "/proc/sys/kernel/numa_balancing";

/// The only files that are ever written, with the digits removed from their paths. For example,
/// `/proc/irq//smp_affinity_list` stands for `/proc/irq/24/smp_affinity_list`.
const SETTINGS: [&str; 4] = [
    "/sys/devices/system/cpu/cpu/cpufreq/scaling_governor",
    "/sys/devices/system/cpu/cpu/cpuidle/state/disable",
    "/proc/irq//smp_affinity_list",
    NUMA_BALANCING,
];

/// The longest acceptable time to leave an idle state, in microseconds.
const EXIT_LATENCY_US_MAX: u64 = 10;

/// A kernel setting that differs from the recommended value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Change {
    path: String,
    from: String,
    to: String,
    reason: &'static str,
}

impl Change {
    pub(super) fn to_json(&self) -> serde_json::Value {
        serde_json::json!({"path": self.path, "from": self.from, "to": self.to, "reason": self.reason})
    }
}

/// Returns the changes for shards on `cpus`. Settings that the host does not have are left out.
pub(super) fn plan(system: &System, cpus: &[usize]) -> Vec<Change> {
    let cpus = BTreeSet::from_iter(cpus.iter().copied());
    let mut changes = Vec::new();
    let mut set = |path: String, to: &str, reason| {
        if let Some(from) = system.read(&path).filter(|from| from != to) {
            changes.push(Change {
                path,
                from,
                to: to.to_owned(),
                reason,
            });
        }
    };

    // Keep the shards' CPUs at full speed, and out of the idle states that are slow to leave.
    for cpu in &cpus {
        set(
            format!("{CPUS}/cpu{cpu}/cpufreq/scaling_governor"),
            "performance",
            "A CPU that lowered its frequency while idle serves the next requests slowly",
        );
    }
    for dir in cpus.iter().map(|cpu| format!("{CPUS}/cpu{cpu}/cpuidle")) {
        for state in system.list(&dir) {
            let latency_us = system
                .read(&format!("{dir}/{state}/latency"))
                .and_then(|text| text.parse().ok());
            if latency_us > Some(EXIT_LATENCY_US_MAX) {
                set(
                    format!("{dir}/{state}/disable"),
                    "1",
                    "Leaving a deep idle state delays the request that wakes a shard",
                );
            }
        }
    }

    // Move the network interrupts to the CPUs without a shard, if there are any.
    let cpu_list = |path: &str| {
        system
            .read(path)
            .and_then(|text| cores(&text))
            .unwrap_or_default()
    };
    let free = &cpu_list(&format!("{CPUS}/online")) - &cpus;
    let devices = system
        .list("/sys/class/net")
        .into_iter()
        .map(|name| system.path(&format!("/sys/class/net/{name}/device")));
    for irq in BTreeSet::from_iter(devices.flat_map(|device| system.interrupts_of(&device))) {
        let path = format!("/proc/irq/{irq}/smp_affinity_list");
        if !free.is_empty() && !cpu_list(&path).is_disjoint(&cpus) {
            set(
                path,
                &list(&free),
                "Network interrupts take CPU time from the shards (stop irqbalance, which would \
                 move them back)",
            );
        }
    }

    set(
        NUMA_BALANCING.to_owned(),
        "0",
        "Shards are pinned, so NUMA balancing only adds page faults",
    );
    changes
}

/// Describes the changes as TOML comments.
pub(super) fn describe(changes: &[Change]) -> String {
    if changes.is_empty() {
        return "# There is nothing to change in the CPU governor, idle states, interrupt \
                affinity or NUMA balancing.\n"
            .to_owned();
    }

    let mut text = "# Host settings, which --apply-host applies:\n".to_owned();
    for group in changes.chunk_by(|a, b| a.reason == b.reason) {
        text += &format!("# {}.\n", group[0].reason);
        for Change { path, from, to, .. } in group {
            text += &format!("#   echo {to} > {path}  # was {from}\n");
        }
    }
    text
}

/// Saves the current values to the new file `saved`, and then makes the changes.
pub(super) fn apply(system: &System, changes: &[Change], saved: &Path) -> anyhow::Result<()> {
    let before: BTreeMap<_, _> = changes
        .iter()
        .map(|change| (&change.path, &change.from))
        .collect();
    let save = || {
        io::Result::Ok(serde_json::to_writer_pretty(
            File::create_new(saved)?,
            &before,
        )?)
    };
    save().map_err(|error| {
        anyhow!(
            "cannot create {}: {error}; no host setting was changed",
            saved.display()
        )
    })?;

    write_all(
        system,
        changes.iter().map(|change| (&change.path, &change.to)),
    )
    .map_err(|error| {
        anyhow!(
            "{error}\nundo any other changes with `tailwater tune --revert-host {}`",
            saved.display()
        )
    })
}

/// Restores the values in `saved` and removes that file. Returns their number.
pub(super) fn revert(system: &System, saved: &Path) -> anyhow::Result<usize> {
    let load = || io::Result::Ok(serde_json::from_slice(&std::fs::read(saved)?)?);
    let before: BTreeMap<String, String> =
        load().map_err(|error| anyhow!("cannot read {}: {error}", saved.display()))?;

    // This runs as root, so write only to the files that `plan` can name, whatever `saved`
    // contains.
    let is_foreign = |path: &&String| {
        !SETTINGS.contains(&path.replace(|c: char| c.is_ascii_digit(), "").as_str())
    };
    if let Some(path) = before.keys().find(is_foreign) {
        bail!(
            "{} was not written by --apply-host: it names {path:?}",
            saved.display()
        );
    }

    write_all(
        system,
        before
            .iter()
            .filter(|(path, value)| system.read(path).as_ref() != Some(value)),
    )?;
    std::fs::remove_file(saved)
        .map_err(|error| anyhow!("cannot remove {}: {error}", saved.display()))?;
    Ok(before.len())
}

/// Writes as many values as possible. The error has a line for each value that was not written.
fn write_all<'a>(
    system: &System,
    values: impl Iterator<Item = (&'a String, &'a String)>,
) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    for (path, value) in values {
        let file = File::options()
            .write(true)
            .truncate(true)
            .open(system.path(path));
        if let Err(error) = file.and_then(|mut file| file.write_all(value.as_bytes())) {
            failures.push(format!("cannot set {path} to {value}: {error}"));
        }
    }

    if failures.is_empty() {
        Ok(())
    } else {
        Err(anyhow!(failures.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each file of a fake host with shards on CPU 1, before and after tuning.
    const FILES: [(&str, &str, &str); 11] = [
        ("/sys/devices/system/cpu/online", "0-2", "0-2"),
        (
            "/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor",
            "powersave",
            "powersave",
        ),
        (
            "/sys/devices/system/cpu/cpu1/cpufreq/scaling_governor",
            "powersave",
            "performance",
        ),
        (
            "/sys/devices/system/cpu/cpu1/cpuidle/state1/latency",
            "2",
            "2",
        ),
        (
            "/sys/devices/system/cpu/cpu1/cpuidle/state1/disable",
            "0",
            "0",
        ),
        (
            "/sys/devices/system/cpu/cpu1/cpuidle/state2/latency",
            "133",
            "133",
        ),
        (
            "/sys/devices/system/cpu/cpu1/cpuidle/state2/disable",
            "0",
            "1",
        ),
        ("/sys/class/net/eth0/device/msi_irqs/40", "msix", "msix"),
        ("/proc/irq/40/smp_affinity_list", "0-2", "0,2"),
        ("/proc/irq/41/smp_affinity_list", "0-2", "0-2"),
        (NUMA_BALANCING, "1", "0"),
    ];

    fn fake_host() -> (tempfile::TempDir, System) {
        let root = tempfile::tempdir().unwrap();
        let system = System::at(root.path());
        for (path, before, _) in FILES {
            std::fs::create_dir_all(system.path(path).parent().unwrap()).unwrap();
            std::fs::write(system.path(path), before).unwrap();
        }
        (root, system)
    }

    #[test]
    fn applies_and_reverts_without_overwriting_the_saved_values() {
        let (root, system) = fake_host();
        let saved = root.path().join("saved");
        let values = || FILES.map(|(path, ..)| system.read(path).unwrap());
        apply(&system, &plan(&system, &[1]), &saved).unwrap();
        assert_eq!(plan(&system, &[1]), []);
        apply(&system, &plan(&system, &[0]), &saved).unwrap_err();
        assert_eq!(values(), FILES.map(|(.., after)| after));
        assert_eq!(revert(&system, &saved).unwrap(), 4);
        assert_eq!(values(), FILES.map(|(_, before, _)| before));
    }

    #[test]
    fn revert_writes_no_other_file() {
        let (root, system) = fake_host();
        let saved = root.path().join("saved");
        std::fs::write(&saved, r#"{"/sys/devices/system/cpu/online": "0"}"#).unwrap();
        assert!(
            revert(&system, &saved)
                .unwrap_err()
                .to_string()
                .contains("was not written by")
        );
    }
}
