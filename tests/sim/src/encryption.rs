//! The master key of encrypted histories, and the search for records in plaintext.

use memchr::memmem;
use tailwater_encryption::{MasterKey, MasterKeys};
use tailwater_shards::sim::Machine;

pub(crate) fn master_keys() -> MasterKeys {
    MasterKeys::new(MasterKey::from_bytes([7; 32]), Vec::new())
}

/// Returns whether `bytes` contain a value of the simulated producers. Those of a cluster are
/// padded with dots, and the first in a batch of a standalone history starts with eight digits and
/// `:000:`.
pub(crate) fn has_plaintext(bytes: &[u8]) -> bool {
    let follows_digits = |at: usize| at >= 8 && bytes[at - 8..at].iter().all(u8::is_ascii_digit);
    memmem::find(bytes, &[b'.'; 16]).is_some()
        || memmem::find_iter(bytes, ":000:").any(follows_digits)
}

/// Checks that no readable file of a machine has a record in plaintext.
///
/// # Errors
/// The violation, with the file's path.
pub fn check_disk_is_encrypted(machine: &Machine) -> Result<(), String> {
    for (path, _) in machine.files() {
        if machine
            .read_file(&path)
            .is_ok_and(|bytes| has_plaintext(&bytes))
        {
            return Err(format!("no plaintext: {} has a record", path.display()));
        }
    }
    Ok(())
}
