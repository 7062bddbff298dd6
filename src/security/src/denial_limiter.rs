//! Chooses the denied requests that are logged.
//!
//! A denied client usually retries without end, and can name any number of resources. In each
//! window of time, a denial is therefore logged once, and a user gets only a part of the lines, so
//! that one user's flood does not hide another's denial.

use crate::escape::one_line;

const WINDOW_MS: u64 = 10_000;
/// The most lines in a window, in total and for one user.
const LINES_MAX: usize = 50;
const USER_LINES_MAX: usize = 10;
/// The length at which a name is cut off.
const NAME_BYTES_MAX: usize = 256;

/// A denied operation on a resource.
#[derive(Clone, Copy, Debug)]
pub struct Denial<'a> {
    /// The user's name.
    pub user: &'a str,
    /// The name of the operation.
    pub operation: &'a str,
    /// The name of the resource type.
    pub resource_type: &'a str,
    /// The resource's name.
    pub resource: &'a str,
}

/// The fields of a log line that are derived from a [`Denial`].
#[derive(Debug, PartialEq, Eq)]
pub struct DenialLine {
    /// The user's name, shortened and escaped.
    pub user: String,
    /// The resource's name, shortened and escaped.
    pub resource: String,
    /// The number of denials since the previous line that were not logged.
    pub suppressed: u64,
}

/// A rate limiter for the log lines about denials.
#[derive(Debug, Default)]
pub struct DenialLimiter {
    window_start_ms: i64,
    /// The fields of each denial that has been logged in this window. The user comes first.
    logged: Vec<[Box<str>; 4]>,
    suppressed: u64,
}

impl DenialLimiter {
    /// Returns the line to log for a denial at the Unix time `now_ms`, or `None` if the denial is
    /// only counted. Allocates only for a line.
    pub fn admit(&mut self, denial: Denial<'_>, now_ms: i64) -> Option<DenialLine> {
        if now_ms.abs_diff(self.window_start_ms) >= WINDOW_MS {
            self.window_start_ms = now_ms;
            self.logged.clear();
        }

        let user = shorten(denial.user);
        let resource = shorten(denial.resource);
        let fields = [user, denial.operation, denial.resource_type, resource];
        let of_user = || self.logged.iter().filter(|[name, ..]| **name == *user);
        let is_repeat = |logged: &[Box<str>; 4]| logged.iter().map(|field| &**field).eq(fields);
        if self.logged.len() >= LINES_MAX
            || of_user().count() >= USER_LINES_MAX
            || of_user().any(is_repeat)
        {
            self.suppressed += 1;
            return None;
        }

        self.logged.push(fields.map(Box::from));
        Some(DenialLine {
            user: one_line(user),
            resource: one_line(resource),
            suppressed: std::mem::take(&mut self.suppressed),
        })
    }
}

fn shorten(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<'a>(user: &'a str, resource: &'a str) -> Denial<'a> {
        Denial {
            user,
            operation: "READ",
            resource_type: "TOPIC",
            resource,
        }
    }

    #[test]
    fn logs_a_denial_once_in_a_window_and_counts_its_repeats() {
        let mut limiter = DenialLimiter::default();
        let mut suppressed = |now_ms| Some(limiter.admit(read("bob", "a"), now_ms)?.suppressed);
        let found = [10_000, 10_001, 19_999, 20_000].map(&mut suppressed);
        assert_eq!(found, [Some(0), None, None, Some(2)]);
    }

    #[test]
    fn a_flood_is_bounded_and_does_not_hide_another_user() {
        let mut limiter = DenialLimiter::default();
        let names = Vec::from_iter((0..1000).map(|number| number.to_string()));
        let by_one_user = names.iter().map(|name| limiter.admit(read("eve", name), 0));
        assert_eq!(by_one_user.flatten().count(), USER_LINES_MAX);
        let by_many_users = names.iter().map(|name| limiter.admit(read(name, "a"), 0));
        assert_eq!(by_many_users.flatten().count(), LINES_MAX - USER_LINES_MAX);
    }
}
