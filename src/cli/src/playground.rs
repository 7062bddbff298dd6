//! `serve --playground`: a broker to try things on, with data that comes by itself, in a directory that goes
//! with it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::settings::CommandLine;

/// A directory that is taken away when this is dropped.
#[derive(Debug)]
pub(crate) struct Playground(PathBuf);

/// What to type next.
const NEXT: &str = "
A playground: orders come by themselves, and all of it goes when this ends. In another terminal:
  tailwater consume orders --follow
  tailwater consume orders --tail 5 --jq .value.item
  tailwater top
";

/// Before the number of the process that has it.
const PREFIX: &str = "tailwater-playground-";

/// Takes away what playgrounds have left that were killed.
fn forget_the_killed(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let process = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        let process = process.and_then(|number| number.parse::<u32>().ok());
        if process.is_some_and(|number| !Path::new(&format!("/proc/{number}")).exists()) {
            // Another user's stays.
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

impl Playground {
    /// A name that nothing has yet. The start makes it; on a disk, where there is one that outlives restarts.
    pub(crate) fn new() -> Self {
        let on_disk = Path::new("/var/tmp");
        let parent = match on_disk.is_dir() {
            true => on_disk.to_owned(),
            false => std::env::temp_dir(),
        };
        forget_the_killed(&parent);
        Self(parent.join(format!("{PREFIX}{}", std::process::id())))
    }

    /// Its directory, and a port for operators unless one is given.
    pub(crate) fn add_flags(&self, line: &mut CommandLine) {
        line.flags.push(("data-dir", self.0.display().to_string()));
        if !line.flags.iter().any(|(name, _)| *name == "admin") {
            line.flags.push(("admin", "127.0.0.1:9644".to_owned()));
        }
    }

    /// Has data come, and says what to do with it.
    pub(crate) fn begin(addr: SocketAddr) -> std::io::Result<()> {
        let orders = move || {
            if let Err(error) = crate::commands::keep_ordering(addr) {
                tracing::warn!("no more orders come: {error}");
            }
        };
        std::thread::Builder::new()
            .name("orders".to_owned())
            .spawn(orders)?;
        crate::print_banner(NEXT);
        Ok(())
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!("{} is left: {error}", self.0.display());
        }
    }
}
