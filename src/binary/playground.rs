//! `serve --playground`: a broker with generated demo data in a temporary directory.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tailwater_node::ADMIN_DEFAULT;
use tailwater_settings::CommandLine;
use tailwater_terminal::{notice, print_banner};

/// A temporary data directory, deleted on drop.
#[derive(Debug)]
pub(crate) struct Playground(PathBuf);

/// Suggested commands, printed after startup.
const NEXT_STEPS: &str = "
Playground: producing demo records to the topic `orders`. Everything is deleted on exit. Try in \
                          another terminal:
  tailwater consume orders --follow
  tailwater consume orders --tail 5 --jq .value.item
  tailwater top
";
const ANALYTICS_STEPS: &str = "  tailwater query 'SELECT item, count(*) FROM orders GROUP BY item'
  tailwater search orders 'customer:alice AND status:failed'
  tailwater query 'SELECT * FROM sales'
";

/// Prefix of the directory name, which ends with the process ID.
const PREFIX: &str = "tailwater-playground-";

/// Deletes the directories left behind by playgrounds that were killed.
fn remove_stale_directories(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let process = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        let process = process.and_then(|number| number.parse::<u32>().ok());
        if process.is_some_and(|number| !Path::new(&format!("/proc/{number}")).exists()) {
            // Deleting another user's directory fails, which is fine.
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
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
        Self(parent.join(format!("{PREFIX}{}", std::process::id())))
    }

    /// Returns the directory's path.
    pub(crate) fn dir(&self) -> &Path {
        &self.0
    }

    /// Sets the data directory, and enables the admin API unless `--admin` was given.
    pub(crate) fn add_flags(&self, line: &mut CommandLine) {
        line.flags.push(("data-dir", self.0.display().to_string()));
        if !line.flags.iter().any(|(name, _)| *name == "admin") {
            line.flags.push(("admin", ADMIN_DEFAULT.to_owned()));
        }
    }

    /// Starts producing demo data and prints the suggested commands.
    pub(crate) fn begin(
        addr: SocketAddr,
        service_urls: &[(String, String)],
    ) -> std::io::Result<()> {
        let orders = move || {
            if let Err(error) = tailwater_cli::produce_demo_orders(&[addr]) {
                tracing::warn!("demo producer stopped: {error}");
            }
        };
        std::thread::Builder::new()
            .name("orders".to_owned())
            .spawn(orders)?;
        print_banner(NEXT_STEPS);
        if Self::start_index(service_urls)? {
            print_banner(ANALYTICS_STEPS);
        }
        Ok(())
    }

    /// Starts creating a search index and a view of the demo data. Returns false if there is no
    /// analytics service.
    pub(crate) fn start_index(service_urls: &[(String, String)]) -> std::io::Result<bool> {
        let Some((_, url)) = service_urls
            .iter()
            .find(|(name, _)| name == "analytics")
            .cloned()
        else {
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
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            notice!("cannot delete {}: {error}", self.0.display());
        }
    }
}
