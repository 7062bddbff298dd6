//! Validates the fetch of a consumer that a diskless partition's leader has redirected to this
//! broker, which serves it from a [bucket replica](crate::remote::bucket_replica).
//!
//! Only the leader can tell that a position is invalid, so every doubt sends the consumer back
//! there. That is done with a redirect and not with an error, because some clients keep asking the
//! same broker after an error. For that reason a former leader redirects too: librdkafka can return
//! to it, and expects it to be a follower.

use std::rc::Rc;

use tailwater_partition::{FetchStart, Isolation, PartitionError, PartitionOffsets};

use super::local::{ReadOutcome, ReadPart, Readable, Validated};
use crate::BrokerError;
use crate::broker::BrokerShard;

/// Returns the result that sends a consumer to `leader`.
pub(super) fn redirect_to(leader: i32) -> Validated {
    Validated::Done(ReadOutcome {
        preferred_read_replica: Some(leader),
        ..ReadOutcome::empty(PartitionOffsets::UNKNOWN)
    })
}

/// Registers the read's watch, if it has one, and checks its position. Returns the range to read,
/// or the final result if there is nothing to read.
#[inline(never)]
pub(super) fn watch_and_validate(
    broker: &Rc<BrokerShard>,
    part: &ReadPart,
    leader: i32,
    isolation: Isolation,
    watch_set: u64,
    in_session: bool,
) -> Validated {
    let nothing_yet = || ReadOutcome::empty(PartitionOffsets::UNKNOWN);

    let tp = part.tp;
    let offset = part.position.offset;
    let mark = broker.image().journal_mark(tp.topic, tp.partition);
    if !(0..=mark.end_offset).contains(&offset) {
        return redirect_to(leader);
    }
    let Some(replica) = broker.bucket_replica_for_fetch(tp) else {
        return redirect_to(leader);
    };
    let partition = &replica.partition;

    // A session registers its watch only once. If it did so on a replica that has been closed since,
    // the redirect makes it register again.
    if let Some(marker) = part.watch.clone() {
        partition.watch(watch_set, marker, in_session);
    } else if in_session && !partition.is_watched_by(watch_set) {
        return redirect_to(leader);
    }

    if let Some(detail) = replica.load_error() {
        return Validated::Done(ReadOutcome::failed(BrokerError::Storage { detail }));
    }

    // Report no offsets while committed records are on their way. A client would otherwise conclude
    // that it has reached the end of the partition.
    let high_watermark = partition.high_watermark().0;
    if !replica.is_loaded() || (high_watermark <= offset && high_watermark < mark.end_offset) {
        return Validated::Done(nothing_yet());
    }

    match partition.validate_fetch(part.position, isolation) {
        Ok(FetchStart::Records(range)) => Validated::Readable(Readable {
            partition: Rc::clone(partition),
            range,
            bytes_max: part.bytes_max,
            is_follower: false,
        }),
        Ok(FetchStart::CaughtUp) => Validated::Done(ReadOutcome {
            is_caught_up: true,
            ..ReadOutcome::empty(partition.offsets())
        }),
        Ok(FetchStart::Diverging(_)) | Err(PartitionError::OffsetOutOfRange { .. }) => {
            redirect_to(leader)
        }
        Err(error) => Validated::Done(super::local::rejection(error, &part.reader)),
    }
}
