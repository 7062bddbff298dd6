//! Reads on a *survivor*: a replica that has lost both its partition's other replicas and the
//! metadata quorum.
//!
//! No leader can be elected, so the survivor serves the records below its last high watermark,
//! which are committed. The rest of the cluster may still be running behind a network partition, so
//! a survivor never tells a consumer where the log ends.

use crate::{EpochEnd, FetchPosition, FetchStart, Isolation, Partition, PartitionError};

impl Partition {
    /// Returns whether this broker serves reads in place of the partition's leader, because the
    /// leader cannot serve and there is no quorum to elect another. See
    /// [`ReplicaContext::is_survivor`](crate::ReplicaContext::is_survivor).
    #[inline]
    pub fn is_survivor(&self) -> bool {
        self.replica()
            .is_some_and(|replica| replica.context.is_survivor(&replica.state))
    }

    /// Like [`Self::validate_fetch`], on a [survivor](Self::is_survivor).
    ///
    /// # Errors
    /// `WrongRole`, which makes the consumer look for a leader, unless this replica has committed
    /// records at its position.
    #[cold]
    pub fn validate_fetch_on_survivor(
        &self,
        position: FetchPosition,
        isolation: Isolation,
    ) -> Result<FetchStart, PartitionError> {
        match self.validate_fetch(position, isolation) {
            Ok(start @ FetchStart::Records(_)) => Ok(start),
            _ => Err(PartitionError::WrongRole),
        }
    }

    /// Responds to OffsetForLeaderEpoch on a survivor. Returns the end of `leader_epoch` if it is
    /// below the high watermark. Otherwise the end offset is `i64::MAX`, so that no consumer
    /// concludes that the log was truncated and rewinds.
    pub(crate) fn epoch_end_on_survivor(&self, leader_epoch: i32) -> EpochEnd {
        let end = self.log().epoch_end(leader_epoch, self.log_end());
        let committed = end.filter(|end| end.end_offset < self.high_watermark().0);
        committed.unwrap_or(EpochEnd {
            leader_epoch,
            end_offset: i64::MAX,
        })
    }
}
