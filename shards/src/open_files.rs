//! The process's limit on open files and sockets.

use rustix::process::{Resource, getrlimit, setrlimit};

/// Raises the soft open file limit to the hard limit. Returns the resulting limit, or `None` if it is unlimited.
pub fn raise_open_files() -> Option<u64> {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        let before = limit.current;
        limit.current = limit.maximum;
        if setrlimit(Resource::Nofile, limit).is_err() {
            limit.current = before;
        }
    }
    limit.current
}
