//! The tiered storage status of a partition, which Tailwater adds to DescribeLogDirs responses as a
//! private tagged field.
//!
//! Kafka reports these values only through JMX. Its clients ignore the field (KIP-482).

use bytes::{Buf, BufMut};

use crate::messages::describe_log_dirs_response::DescribeLogDirsPartition;

/// The tag of the field. Its value is the fields of [`RemoteStatus`] in order, as big-endian 64-bit
/// integers.
pub(crate) const REMOTE_STATUS_TAG: u16 = 10_001;

/// The remote part of a tiered partition, as its leader reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteStatus {
    /// The size of the remote segments.
    pub size_bytes: u64,
    /// The first offset on the leader's disk.
    pub local_log_start: i64,
    /// The offset after the last uploaded record.
    pub end_offset: i64,
    /// The size of the closed segments that are not uploaded yet.
    pub upload_lag_bytes: u64,
    /// The age of the oldest of those segments, or 0 if there is none.
    pub upload_lag_ms: u64,
}

impl RemoteStatus {
    /// Adds this status to a partition of a response. Versions below 2 have no tagged fields, and
    /// omit it.
    pub fn add_to(&self, partition: DescribeLogDirsPartition) -> DescribeLogDirsPartition {
        let mut value = Vec::with_capacity(size_of::<Self>());
        value.put_u64(self.size_bytes);
        value.put_i64(self.local_log_start);
        value.put_i64(self.end_offset);
        value.put_u64(self.upload_lag_bytes);
        value.put_u64(self.upload_lag_ms);
        partition.with_unknown_tagged_field(REMOTE_STATUS_TAG.into(), value.into())
    }

    /// Returns a partition's status, or `None` if the field is absent or too short. Ignores any
    /// further bytes, so that later versions can add values.
    pub fn of(partition: &DescribeLogDirsPartition) -> Option<Self> {
        let fields = &partition.unknown_tagged_fields;
        let mut value: &[u8] = fields.get(&i32::from(REMOTE_STATUS_TAG))?;
        Some(Self {
            size_bytes: value.try_get_u64().ok()?,
            local_log_start: value.try_get_i64().ok()?,
            end_offset: value.try_get_i64().ok()?,
            upload_lag_bytes: value.try_get_u64().ok()?,
            upload_lag_ms: value.try_get_u64().ok()?,
        })
    }
}
