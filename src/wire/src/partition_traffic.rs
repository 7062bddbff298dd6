//! The recent traffic of partitions, which Tailwater adds to a DescribeLogDirs response if the
//! request asks for it.
//!
//! The request and the response use a private tagged field, which other brokers ignore (KIP-482).

use bytes::{Buf, BufMut, Bytes};

use crate::messages::{DescribeLogDirsRequest, DescribeLogDirsResponse};

/// The tag of the field. It is empty in a request. In a response, it has the fields of a
/// [`PartitionTraffic`] for each partition in order, as big-endian 64-bit integers.
pub(crate) const TRAFFIC_TAG: u16 = 10_020;

/// What clients have written to a partition and read from it, averaged over the last 30 to 60
/// seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionTraffic {
    /// The rate of appended batches.
    pub in_bytes_per_s: u64,
    /// The rate of batches that consumers have fetched.
    pub out_bytes_per_s: u64,
}

impl PartitionTraffic {
    /// Makes a request of version 2 or later ask for the traffic.
    pub fn request(request: DescribeLogDirsRequest) -> DescribeLogDirsRequest {
        request.with_unknown_tagged_field(TRAFFIC_TAG.into(), Bytes::new())
    }

    /// Returns whether a request asks for the traffic.
    pub fn is_requested(request: &DescribeLogDirsRequest) -> bool {
        request
            .unknown_tagged_fields
            .contains_key(&TRAFFIC_TAG.into())
    }

    /// Adds the traffic of each of the response's partitions, in order.
    pub fn add_to(response: DescribeLogDirsResponse, all: &[Self]) -> DescribeLogDirsResponse {
        let mut value = Vec::with_capacity(size_of_val(all));
        for traffic in all {
            value.put_u64(traffic.in_bytes_per_s);
            value.put_u64(traffic.out_bytes_per_s);
        }
        response.with_unknown_tagged_field(TRAFFIC_TAG.into(), value.into())
    }

    /// Returns the traffic of the response's partitions in order, or nothing if the broker does not
    /// report it.
    pub fn of(response: &DescribeLogDirsResponse) -> impl Iterator<Item = Self> + use<> {
        let field = response.unknown_tagged_fields.get(&TRAFFIC_TAG.into());
        let mut value = field.cloned().unwrap_or_default();
        std::iter::from_fn(move || {
            Some(Self {
                in_bytes_per_s: value.try_get_u64().ok()?,
                out_bytes_per_s: value.try_get_u64().ok()?,
            })
        })
    }

    /// Returns the sum of both directions.
    pub fn bytes_per_s(self) -> u64 {
        self.in_bytes_per_s.saturating_add(self.out_bytes_per_s)
    }

    /// Returns the sum with other traffic, which saturates.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            in_bytes_per_s: self.in_bytes_per_s.saturating_add(other.in_bytes_per_s),
            out_bytes_per_s: self.out_bytes_per_s.saturating_add(other.out_bytes_per_s),
        }
    }
}
