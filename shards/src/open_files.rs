//! The process's limit on open files and sockets.

use rustix::process::{Resource, getrlimit, setrlimit};

/// Returns the soft open file limit, or `None` if it is unlimited.
pub fn open_files_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises the soft open file limit to the hard limit. Returns the resulting limit, or `None` if it
/// is unlimited.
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
