//! Reads system information from /proc and /sys, for `tailwater doctor` and `tailwater tune`.
//!
//! All paths are resolved through a [`System`], so that tests can supply a fake directory tree. A
//! file that is missing or cannot be parsed gives `None` or an empty list, never an error.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The file that lists the host's online CPUs.
pub(crate) const ONLINE_CPUS: &str = "/sys/devices/system/cpu/online";

/// Access to /proc and /sys under a root directory: `/`, or a fake one in tests.
#[derive(Debug)]
pub(crate) struct System {
    root: PathBuf,
}

/// A limit of this process. `u64::MAX` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResourceLimit {
    pub(crate) soft: u64,
    pub(crate) hard: u64,
}

impl System {
    /// Returns the real system.
    pub(crate) fn this() -> Self {
        Self::at("/")
    }

    pub(crate) fn at(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// Resolves an absolute path against the root.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Returns a file's trimmed contents, or `None` if it is missing or unreadable.
    pub(crate) fn read(&self, path: &str) -> Option<String> {
        read(&self.path(path))
    }

    /// Returns the sorted names in a directory.
    pub(crate) fn list(&self, path: &str) -> Vec<String> {
        names(&self.path(path))
    }

    /// Returns the value of the line `NAME: VALUE` in a file.
    pub(crate) fn field(&self, path: &str, name: &str) -> Option<String> {
        let text = self.read(path)?;
        let value_of = |line: &str| {
            let (found, value) = line.split_once(':')?;
            (found.trim() == name).then(|| value.trim().to_owned())
        };
        text.lines().find_map(value_of)
    }

    /// Returns one of this process's resource limits, by its name in /proc/self/limits.
    pub(crate) fn limit(&self, name: &str) -> Option<ResourceLimit> {
        let text = self.read("/proc/self/limits")?;
        let line = text.lines().find(|line| line.starts_with(name))?;
        let mut words = line[name.len()..].split_whitespace();
        let mut next = || match words.next()? {
            "unlimited" => Some(u64::MAX),
            number => number.parse().ok(),
        };
        let soft = next()?;
        let hard = next()?;
        Some(ResourceLimit { soft, hard })
    }

    /// Returns whether this process has the capability with the given number.
    pub(crate) fn has_capability(&self, bit: u32) -> Option<bool> {
        let set = self.field("/proc/self/status", "CapEff")?;
        let set = u64::from_str_radix(&set, 16).ok()?;
        Some(set & (1 << bit) != 0)
    }

    /// Returns the IRQ numbers of a device, or of its nearest ancestor that has any.
    pub(crate) fn interrupts_of(&self, device: &Path) -> Vec<u32> {
        let Ok(device) = device.canonicalize() else {
            return Vec::new();
        };
        let root = self.root.canonicalize();
        let root = root.unwrap_or_else(|_| self.root.clone());

        for dir in device.ancestors().take_while(|dir| **dir != root) {
            let numbers = names(&dir.join("msi_irqs"));
            if !numbers.is_empty() {
                return numbers
                    .iter()
                    .filter_map(|number| number.parse().ok())
                    .collect();
            }
        }
        Vec::new()
    }

    /// Returns, for each of these IRQs, the CPU that has handled it most often. Rare IRQs, such as
    /// a device's configuration interrupt, are ignored.
    pub(crate) fn cores_of(&self, interrupts: &[u32]) -> Option<BTreeSet<usize>> {
        let text = self.read("/proc/interrupts")?;
        let mut lines = text.lines();
        // The header line lists the CPUs: `CPU0 CPU2`.
        let cores: Vec<usize> = lines
            .next()?
            .split_whitespace()
            .filter_map(|word| word.strip_prefix("CPU")?.parse().ok())
            .collect();

        let found: Vec<Interrupt> = lines
            .filter_map(|line| Interrupt::parse(line, &cores))
            .filter(|interrupt| interrupts.contains(&interrupt.number))
            .collect();

        // An IRQ is rare if it accounts for at most 1% of the device's interrupts.
        let total: u64 = found.iter().map(|interrupt| interrupt.count).sum();
        let frequent = found
            .iter()
            .filter(|interrupt| interrupt.count > total / 100);
        Some(frequent.map(|interrupt| interrupt.busiest_core).collect())
    }
}

/// A line of /proc/interrupts.
struct Interrupt {
    number: u32,
    /// How often the interrupt has occurred, on all CPUs together.
    count: u64,
    /// The CPU that has handled the interrupt most often.
    busiest_core: usize,
}

impl Interrupt {
    /// Parses `NUMBER: COUNT COUNT ... DESCRIPTION`, which has one count for each of `cores`.
    fn parse(line: &str, cores: &[usize]) -> Option<Self> {
        let (number, rest) = line.split_once(':')?;
        let number = number.trim().parse().ok()?;

        let counts = rest
            .split_whitespace()
            .map_while(|word| word.parse::<u64>().ok());
        let by_core: Vec<(usize, u64)> = cores.iter().copied().zip(counts).collect();
        let &(busiest_core, _) = by_core.iter().max_by_key(|(_, count)| *count)?;
        Some(Self {
            number,
            count: by_core.iter().map(|(_, count)| count).sum(),
            busiest_core,
        })
    }
}

/// Returns a file's trimmed contents.
pub(crate) fn read(path: &Path) -> Option<String> {
    let text = std::fs::read_to_string(path).ok()?;
    Some(text.trim().to_owned())
}

fn names(dir: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return Vec::new();
    };
    let name =
        |entry: std::io::Result<std::fs::DirEntry>| entry.ok()?.file_name().into_string().ok();
    let mut names: Vec<String> = entries.filter_map(name).collect();
    names.sort_unstable();
    names
}

/// Returns the bracketed item of a list such as `always [madvise] never`.
pub(crate) fn bracketed_value(text: &str) -> Option<&str> {
    let (_, rest) = text.split_once('[')?;
    Some(rest.split_once(']')?.0)
}

/// Parses a CPU list such as `0-3,8`.
pub(crate) fn cores(text: &str) -> Option<BTreeSet<usize>> {
    let mut cores = BTreeSet::new();
    for part in text.split(',').filter(|part| !part.trim().is_empty()) {
        let part = part.trim();
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: usize = first.parse().ok()?;
        let last: usize = last.parse().ok()?;
        cores.extend(first..=last);
    }
    Some(cores)
}

/// Formats a CPU list as `0,2,3`.
pub(crate) fn list<'a>(cores: impl IntoIterator<Item = &'a usize>) -> String {
    let words: Vec<String> = cores.into_iter().map(usize::to_string).collect();
    words.join(",")
}

/// Formats a size in the largest unit in which it is at least 1.
pub(crate) fn size(bytes: u64) -> String {
    match bytes {
        u64::MAX => "unlimited".to_owned(),
        bytes => bytesize::ByteSize(bytes).display().iec().to_string(),
    }
}
