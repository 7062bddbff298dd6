//! Encoders and parsers for the group APIs: JoinGroup v5, SyncGroup v3, Heartbeat v3, LeaveGroup v3,
//! ConsumerGroupHeartbeat v1, FindCoordinator v1, OffsetCommit v5 and OffsetFetch v5.

use tailwater_client::Frame;

use super::frames::request;
use super::responses::ResponseReader;

const PROTOCOL: &str = "range";

pub fn find_coordinator(group: &str) -> Vec<u8> {
    request(10, 1).text(group).i8(0).end()
}

/// Returns the error code of a FindCoordinator response.
pub fn found(frame: &[u8]) -> i16 {
    ResponseReader::new(frame).skip(4).i16()
}

/// Encodes a JoinGroup request for a consumer that subscribes to one topic.
pub fn join(group: &str, member: &str, topic: &str) -> Vec<u8> {
    let wants = Frame::bare().i16(0).count(1).text(topic).i32(-1).end();
    request(11, 5)
        .text(group)
        .i32(45_000)
        .i32(60_000)
        .text(member)
        .i16(-1)
        .text("consumer")
        .count(1)
        .text(PROTOCOL)
        .bytes(&wants)
        .end()
}

/// A parsed JoinGroup response.
pub struct Joined {
    pub error: i16,
    pub generation: i32,
    pub member: String,
    /// The ids of all members. Empty except in the leader's response.
    pub members: Vec<String>,
}

pub fn joined(frame: &[u8]) -> Joined {
    let mut response = ResponseReader::new(frame).skip(4);
    let (error, generation) = (response.i16(), response.i32());
    let (_protocol, _leader, member) = (response.text(), response.text(), response.text());
    let members = (0..response.count())
        .map(|_| {
            let id = response.text();
            response.text();
            response.bytes();
            id
        })
        .collect();
    Joined {
        error,
        generation,
        member,
        members,
    }
}

/// Encodes a SyncGroup request. The leader's request assigns the partitions round-robin; the others carry no
/// assignments.
pub fn sync(
    group: &str,
    joined: &Joined,
    member: &str,
    (topic, partitions): (&str, usize),
) -> Vec<u8> {
    let frame = request(14, 3)
        .text(group)
        .i32(joined.generation)
        .text(member)
        .i16(-1)
        .count(joined.members.len());
    let one = |frame: Frame, (index, id): (usize, &String)| {
        let mine: Vec<usize> = (index..partitions).step_by(joined.members.len()).collect();
        let given = Frame::bare().i16(0).count(1).text(topic).count(mine.len());
        let given = mine.iter().fold(given, |given, each| given.count(*each));
        frame.text(id).bytes(&given.i32(-1).end())
    };
    joined.members.iter().enumerate().fold(frame, one).end()
}

/// Returns the error code of a SyncGroup response and the number of assigned partitions.
pub fn synced(frame: &[u8]) -> (i16, usize) {
    let mut response = ResponseReader::new(frame).skip(4);
    let error = response.i16();
    let assignment = response.bytes();
    if error != 0 || assignment.is_empty() {
        return (error, 0);
    }
    let mut given = ResponseReader::bare(assignment).skip(2);
    let partitions = (0..given.count())
        .map(|_| {
            given.text();
            let count = given.count();
            given.take(4 * count);
            count
        })
        .sum();
    (error, partitions)
}

pub fn heartbeat(group: &str, generation: i32, member: &str) -> Vec<u8> {
    request(12, 3)
        .text(group)
        .i32(generation)
        .text(member)
        .i16(-1)
        .end()
}

/// Returns the error code of a Heartbeat or LeaveGroup response.
pub fn heartbeat_response(frame: &[u8]) -> i16 {
    ResponseReader::new(frame).skip(4).i16()
}

pub fn leave(group: &str, member: &str) -> Vec<u8> {
    request(13, 3)
        .text(group)
        .count(1)
        .text(member)
        .i16(-1)
        .end()
}

/// The partitions that a KIP-848 member owns in its single topic.
pub type Owned = Vec<i32>;

/// Encodes a ConsumerGroupHeartbeat request. Pass `full` at epoch 0 and after an assignment change, to send all fields.
pub fn consumer_heartbeat(
    group: &str,
    member: &str,
    epoch: i32,
    full: Option<(&str, [u8; 16], &Owned)>,
) -> Vec<u8> {
    let frame = request(68, 1)
        .varint(0)
        .compact(group)
        .compact(member)
        .i32(epoch)
        .varint(0)
        .varint(0);
    let Some((topic, id, owned)) = full else {
        return frame
            .i32(-1)
            .varint(0)
            .varint(0)
            .varint(0)
            .varint(0)
            .varint(0)
            .end();
    };
    let frame = frame.i32(60_000).varint(2).compact(topic).varint(0);
    let frame = frame.compact("uniform");
    if owned.is_empty() {
        return frame.varint(1).varint(0).end();
    }
    let frame = frame.varint(2).raw(&id).varint(owned.len() + 1);
    owned
        .iter()
        .fold(frame, |frame, each| frame.i32(*each))
        .varint(0)
        .varint(0)
        .end()
}

/// A parsed ConsumerGroupHeartbeat response.
pub struct ConsumerHeartbeatResult {
    pub error: i16,
    pub epoch: i32,
    /// The assigned partitions and their topic id, or `None` if unchanged.
    pub assigned: Option<(Owned, Option<[u8; 16]>)>,
}

pub fn consumer_heartbeat_response(frame: &[u8]) -> ConsumerHeartbeatResult {
    let mut response = ResponseReader::new(frame).skip(1 + 4);
    let error = response.i16();
    let (_said, _member) = (response.compact(), response.compact());
    let epoch = response.i32();
    let mut response = response.skip(4);
    let mut assigned = None;
    if error == 0 && response.take(1)[0] == 1 {
        let (mut owned, mut topic) = (Vec::new(), None);
        for _ in 1..response.varint() {
            topic = response.take(16).try_into().ok();
            for _ in 1..response.varint() {
                owned.push(response.i32());
            }
            response.varint();
        }
        owned.sort_unstable();
        assigned = Some((owned, topic));
    }
    ConsumerHeartbeatResult {
        error,
        epoch,
        assigned,
    }
}

/// Encodes an OffsetCommit request from a non-member, with one offset for each partition of a topic.
pub fn commit(group: &str, topic: &str, partitions: usize, offset: i64) -> Vec<u8> {
    let frame = request(8, 5)
        .text(group)
        .i32(-1)
        .text("")
        .count(1)
        .text(topic)
        .count(partitions);
    let one = |frame: Frame, partition| frame.count(partition).i64(offset).text("");
    (0..partitions).fold(frame, one).end()
}

/// Returns the highest error code in an OffsetCommit response.
pub fn committed(frame: &[u8]) -> i16 {
    let mut response = ResponseReader::new(frame).skip(4);
    let mut worst = 0;
    for _ in 0..response.count() {
        response.text();
        for _ in 0..response.count() {
            let (_partition, error) = (response.i32(), response.i16());
            worst = worst.max(error);
        }
    }
    worst
}

/// Encodes an OffsetFetch request for one partition.
pub fn fetch(group: &str, topic: &str, partition: usize) -> Vec<u8> {
    let frame = request(9, 5).text(group).count(1).text(topic);
    frame.count(1).count(partition).end()
}

/// Returns the error code and the single offset of an OffsetFetch response.
pub fn fetched(frame: &[u8]) -> (i16, i64) {
    let mut response = ResponseReader::new(frame).skip(4);
    let mut found = (0, -1);
    for _ in 0..response.count() {
        response.text();
        for _ in 0..response.count() {
            let (_partition, offset) = (response.i32(), response.i64());
            response.take(4);
            response.text();
            found = (response.i16(), offset);
        }
    }
    match response.i16() {
        0 => found,
        error => (error, -1),
    }
}
