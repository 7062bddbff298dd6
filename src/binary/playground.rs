//! `serve --playground`: a broker with generated demo data in a temporary directory.
//!
//! A [`Playground`] owns the directory. Once the broker runs, [`Playground::start_demo`] fills it
//! from background threads that act as ordinary clients.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tailwater_node::ADMIN_DEFAULT;
use tailwater_settings::CommandLine;
use tailwater_terminal::{ServiceLink, notice, print_banner};

/// A temporary data directory, deleted on drop.
#[derive(Debug)]
pub(crate) struct Playground {
    dir: PathBuf,
}

/// The port at which the commands look for a broker unless they are given another.
const DEFAULT_PORT: u16 = 9092;

/// The line above the suggested commands.
const INTRODUCTION: &str = "
Playground: producing demo records to the topic `orders`. Everything is deleted on exit. Try in \
                            another terminal:
";

/// Suggested commands, printed after startup.
const NEXT_STEPS: &str = "  tailwater consume orders --follow
  tailwater consume orders --tail 5 --jq .value.item
  tailwater top
";

/// Further suggestions, printed if the analytics service runs.
const ANALYTICS_STEPS: &str = "  tailwater query 'SELECT item, count(*) FROM orders GROUP BY item'
  tailwater search orders 'customer:alice AND status:failed'
  tailwater query 'SELECT * FROM sales'
";

/// Prefix of the directory name, which ends with the process ID.
const PREFIX: &str = "tailwater-playground-";

/// Deletes the directories left behind by playgrounds that were killed.
fn remove_stale_directories(parent: &Path) {
    let Ok(entries) = std::fs::read_dir(parent) else {
        return;
    };

    for entry in entries.flatten() {
        let Some(pid) = owner_pid(&entry.file_name()) else {
            continue;
        };
        let is_running = Path::new(&format!("/proc/{pid}")).exists();
        if !is_running {
            // Deleting another user's directory fails, which is fine.
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

/// Returns the process ID in the name of a playground's directory, or `None` for any other name.
fn owner_pid(dir_name: &OsStr) -> Option<u32> {
    dir_name.to_str()?.strip_prefix(PREFIX)?.parse().ok()
}

/// Returns the shell commands that direct the suggested commands to this playground. There are none
/// if the broker has the default port.
fn environment_exports(broker: SocketAddr, service_urls: &[ServiceLink]) -> String {
    if broker.port() == DEFAULT_PORT {
        return String::new();
    }

    let mut exports = format!("  export TAILWATER_BOOTSTRAP={broker}\n");
    for ServiceLink { name, url } in service_urls {
        let variable = match name.as_str() {
            "registry" => "TAILWATER_REGISTRY_URL",
            "analytics" => "TAILWATER_ANALYTICS_URL",
            _ => continue,
        };
        exports += &format!("  export {variable}={url}\n");
    }
    exports
}

impl Playground {
    /// Chooses an unused directory name, preferably on disk in `/var/tmp`. Broker startup creates
    /// the directory.
    pub(crate) fn new() -> Self {
        let on_disk = Path::new("/var/tmp");
        let parent = if on_disk.is_dir() {
            on_disk.to_owned()
        } else {
            std::env::temp_dir()
        };
        remove_stale_directories(&parent);

        let dir = parent.join(format!("{PREFIX}{}", std::process::id()));
        Self { dir }
    }

    /// Returns the directory's path.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Sets the data directory, and enables the admin API unless `--admin` was given.
    pub(crate) fn add_flags(&self, line: &mut CommandLine) {
        line.flags
            .push(("data-dir", self.dir.display().to_string()));
        if !line.flags.iter().any(|(name, _)| *name == "admin") {
            line.flags.push(("admin", ADMIN_DEFAULT.to_owned()));
        }
    }

    /// Starts producing demo data and prints the suggested commands.
    pub(crate) fn start_demo(
        addr: SocketAddr,
        service_urls: &[ServiceLink],
    ) -> std::io::Result<()> {
        let orders = move || {
            if let Err(error) = tailwater_cli::produce_demo_orders(&[addr]) {
                tracing::warn!("demo producer stopped: {error}");
            }
        };
        std::thread::Builder::new()
            .name("orders".to_owned())
            .spawn(orders)?;

        let exports = environment_exports(addr, service_urls);
        print_banner(&format!("{INTRODUCTION}{exports}{NEXT_STEPS}"));
        if Self::start_index(service_urls)? {
            print_banner(ANALYTICS_STEPS);
        }
        Ok(())
    }

    /// Starts creating a search index and a view of the demo data. Returns false if there is no
    /// analytics service.
    pub(crate) fn start_index(service_urls: &[ServiceLink]) -> std::io::Result<bool> {
        let analytics = service_urls.iter().find(|link| link.name == "analytics");
        let Some(ServiceLink { url, .. }) = analytics.cloned() else {
            return Ok(false);
        };

        let create = move || {
            if let Err(error) = tailwater_cli::create_demo_jobs(&url) {
                tracing::warn!(%error, "cannot create the demo index and view");
            }
        };
        std::thread::Builder::new()
            .name("demo-index".to_owned())
            .spawn(create)?;
        Ok(true)
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        // The directory does not exist if the broker failed before it opened its storage.
        if let Err(error) = std::fs::remove_dir_all(&self.dir)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            notice!("cannot delete {}: {error}", self.dir.display());
        }
    }
}
