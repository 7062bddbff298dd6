//! The version check of everything that Tailwater stores.

/// A kind of stored data, with the highest version that this build reads.
///
/// Check the version before decoding anything else, because newer data may not decode at all, or
/// may decode to something that it does not mean.
///
/// ```
/// use tailwater_codec::StoredFormat;
///
/// const FORMAT: StoredFormat = StoredFormat::new("the job's state", 2);
/// assert!(FORMAT.check(1).is_ok() && FORMAT.check(2).is_ok());
/// assert_eq!(
///     FORMAT.check(3).unwrap_err().to_string(),
///     "the job's state has format version 3, but this release reads versions up to 2; use a \
///      newer version of Tailwater"
/// );
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredFormat {
    name: &'static str,
    version: u32,
}

impl StoredFormat {
    /// Defines a format. `name` is a singular noun phrase, with which the error message starts.
    #[must_use]
    pub const fn new(name: &'static str, version: u32) -> Self {
        Self { name, version }
    }

    /// Checks the version that stored data has. The caller migrates or rejects an older version.
    ///
    /// # Errors
    /// The version is newer than this build's.
    pub fn check(self, found: u32) -> Result<(), NewerFormat> {
        if found > self.version {
            return Err(NewerFormat {
                format: self,
                found,
            });
        }
        Ok(())
    }
}

/// The error for data that a newer release has stored. That data is intact, so it must not be
/// skipped, repaired, deleted or overwritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} has format version {found}, but this release reads versions up to {}; use a newer version \
     of Tailwater",
    .format.name,
    .format.version
)]
pub struct NewerFormat {
    format: StoredFormat,
    found: u32,
}
