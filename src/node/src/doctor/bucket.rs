//! Checks that the bucket for tiered storage can be read. A broker starts without waiting for its
//! bucket, so its startup would not reveal a wrong URL or wrong credentials.

use tailwater_encryption::MasterKeys;
use tailwater_tiered::RemoteConfig;

use super::finding::Finding;
use crate::remote_storage::check_readable;

const CHECK: &str = "bucket";

pub(super) fn check(remote: &RemoteConfig, keys: Option<&MasterKeys>) -> Finding {
    match check_readable(remote, keys) {
        Ok(()) => Finding::ok(
            CHECK,
            format!("{} can be read; writes were not tried", remote.url),
        ),
        Err(error) => Finding::problem(
            CHECK,
            tailwater_terminal::one_line(&error.to_string()),
            "check the URL, the credentials and the encryption key",
            "the broker can neither upload nor read remote records",
        ),
    }
}
