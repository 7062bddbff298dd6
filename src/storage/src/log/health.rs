//! Whether a log can be read and changed. Every read and append checks the log's [`Health`] first.
//!
//! A log is *dropped* once its partition is deleted or removed from this broker, and *offline* once
//! corruption has been found in it.

use std::cell::{Cell, RefCell};

use crate::error::{Corrupt, ReadError, StorageError};

/// The conditions under which a log rejects operations.
///
/// | condition | reads | changes | ends |
/// |---|---|---|---|
/// | dropped | rejected | rejected | never |
/// | truncating | allowed | rejected | when the truncation completes or fails |
/// | moving | allowed | rejected | when the move is durable or abandoned |
/// | offline | rejected | rejected | never; checkpoints persist it |
///
/// The conditions are independent, so every combination is valid. The first one in the table
/// determines the error.
pub(super) struct Health {
    dropped: Cell<bool>,
    truncating: Cell<bool>,
    move_stage: Cell<Option<MoveStage>>,
    /// Why the log is offline. Boxed because it is rare and every partition pays for the field.
    corruption: RefCell<Option<Box<Corrupt>>>,
}

/// The progress of a log's [move](crate::log_move) to another shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveStage {
    /// The log is leaving, and earlier changes may still be in flight.
    Draining,
    /// The log is leaving, and no change is in flight.
    Quiescent,
    /// The log has arrived, and no checkpoint of this shard has it yet.
    Adopting,
}

impl Health {
    /// Creates the health of a log that is offline if recovery found `corruption`.
    pub(super) fn new(corruption: Option<Corrupt>) -> Self {
        Self {
            dropped: Cell::new(false),
            truncating: Cell::new(false),
            move_stage: Cell::new(None),
            corruption: RefCell::new(corruption.map(Box::new)),
        }
    }

    #[inline]
    pub(super) fn is_dropped(&self) -> bool {
        self.dropped.get()
    }

    #[inline]
    pub(super) fn is_truncating(&self) -> bool {
        self.truncating.get()
    }

    #[inline]
    pub(super) fn move_stage(&self) -> Option<MoveStage> {
        self.move_stage.get()
    }

    pub(super) fn set_move_stage(&self, stage: Option<MoveStage>) {
        self.move_stage.set(stage);
    }

    /// Returns whether the log is neither dropped nor offline.
    pub(super) fn is_available(&self) -> bool {
        !self.is_dropped() && self.corruption.borrow().is_none()
    }

    /// Fails with the corruption that took the log offline.
    #[inline]
    pub(super) fn check_online(&self) -> Result<(), Corrupt> {
        match self.corruption.borrow().as_deref() {
            None => Ok(()),
            Some(corruption) => Err(corruption.clone()),
        }
    }

    /// Fails if the log is dropped or offline.
    #[inline]
    pub(super) fn check_readable(&self) -> Result<(), ReadError> {
        if self.is_dropped() {
            return Err(ReadError::Dropped);
        }
        self.check_online().map_err(ReadError::Corrupt)
    }

    /// Fails if the log is dropped, being truncated, moving or offline.
    #[inline]
    pub(super) fn check_writable(&self) -> Result<(), StorageError> {
        if self.is_dropped() {
            return Err(StorageError::Dropped);
        }
        if self.is_truncating() {
            return Err(StorageError::Truncating);
        }
        if self.move_stage().is_some() {
            return Err(StorageError::Moving);
        }
        self.check_online().map_err(StorageError::Offline)
    }

    pub(super) fn set_dropped(&self) {
        self.dropped.set(true);
    }

    pub(super) fn take_offline(&self, corruption: Corrupt) {
        *self.corruption.borrow_mut() = Some(Box::new(corruption));
    }

    pub(super) fn begin_truncation(&self) {
        let was_truncating = self.truncating.replace(true);
        assert!(!was_truncating, "a log has only one truncation at a time");
    }

    pub(super) fn end_truncation(&self) {
        let was_truncating = self.truncating.replace(false);
        assert!(was_truncating, "no truncation is in progress");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncation_rejects_changes_but_not_reads() {
        let health = Health::new(None);
        health.begin_truncation();
        assert!(matches!(
            health.check_writable(),
            Err(StorageError::Truncating)
        ));
        assert_eq!(health.check_readable(), Ok(()));
        health.end_truncation();
        assert!(health.check_writable().is_ok());
    }

    #[test]
    fn dropped_takes_precedence_over_offline() {
        let health = Health::new(Some(Corrupt {
            file: "f".into(),
            position: 0,
            what: "checksum mismatch".to_owned(),
        }));
        assert!(matches!(
            health.check_writable(),
            Err(StorageError::Offline(_))
        ));
        health.set_dropped();
        assert!(matches!(
            health.check_writable(),
            Err(StorageError::Dropped)
        ));
        assert_eq!(health.check_readable(), Err(ReadError::Dropped));
    }
}
