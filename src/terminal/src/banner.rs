//! The parts of a startup banner that the broker, the playground and the services share.

use crate::{IS_OPTIMIZED, UNOPTIMIZED};

/// Prints startup text. Unlike `print!`, it does not panic if standard output is closed: the broker
/// must keep running.
pub fn print_banner(text: &str) {
    let _closed = std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes());
}

/// A listener of a service, as the startup banner shows it.
#[derive(Debug, Clone)]
pub struct ServiceLink {
    /// The service's name, or the label of one of its further listeners.
    pub name: String,
    /// The URL at which clients reach the listener.
    pub url: String,
}

/// Formats a line for each service's name and URL.
pub fn service_lines(links: &[ServiceLink]) -> String {
    let line = |ServiceLink { name, url }: &ServiceLink| format!("  {name:<9} {url}\n");
    links.iter().map(line).collect()
}

/// Formats the line that says that this binary is not optimized, or nothing if it is.
pub fn build_line() -> String {
    if IS_OPTIMIZED {
        String::new()
    } else {
        format!("  warning   {UNOPTIMIZED}\n")
    }
}
