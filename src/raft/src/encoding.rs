//! The binary encoding of openraft's votes, log IDs, entries and memberships, which appear both in
//! the log's files and in messages between members. Either source may be corrupt or hostile, so
//! decoding rejects values that no correct member produces.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::EntryPayload;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_codec::{DecodeError, MalformedReason};

use crate::types::{
    Data, Entry, LogId, Membership, SnapshotMeta, StoredMembership, Vote, can_precede, log_id,
    term_of,
};
use crate::{ENTRY_BYTES_MAX, MemberId};

/// The limit on voters plus learners.
pub(crate) const MEMBERS_MAX: usize = 4096;

/// The limit on the length of a member's address.
pub(crate) const ADDRESS_BYTES_MAX: usize = 512;

const MEMBER_ID_BYTES: usize = 20;

/// An upper bound of the encoded size of an entry apart from its data or members.
const ENTRY_OVERHEAD_BYTES: usize = 64;

// The tags of an entry's payload.
const BLANK: u8 = 0;
const DATA: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// A value with an encoding.
pub(crate) trait Encoded: Sized {
    fn encode(&self, w: &mut Writer);
    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

/// Returns the error for an invalid `field` just before the reader's position.
pub(crate) fn invalid(r: &Reader<'_>, field: &'static str) -> DecodeError {
    r.error(MalformedReason::Invalid(field))
}

/// Fails with [`invalid`] unless `valid`.
pub(crate) fn require(r: &Reader<'_>, valid: bool, field: &'static str) -> Result<(), DecodeError> {
    if !valid {
        return Err(invalid(r, field));
    }
    Ok(())
}

impl Encoded for bool {
    fn encode(&self, w: &mut Writer) {
        w.u8(u8::from(*self));
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let byte = r.u8()?;
        require(r, byte <= 1, "boolean")?;
        Ok(byte == 1)
    }
}

impl<T: Encoded> Encoded for Option<T> {
    fn encode(&self, w: &mut Writer) {
        self.is_some().encode(w);
        if let Some(value) = self {
            value.encode(w);
        }
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let is_some = bool::decode(r)?;
        if !is_some {
            return Ok(None);
        }
        T::decode(r).map(Some)
    }
}

impl Encoded for MemberId {
    fn encode(&self, w: &mut Writer) {
        w.i32(self.node_id);
        w.uuid(self.directory);
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(MemberId {
            node_id: r.i32()?,
            directory: r.uuid()?,
        })
    }
}

impl Encoded for LogId {
    fn encode(&self, w: &mut Writer) {
        w.u64(term_of(self));
        w.u64(self.index);
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(log_id(r.u62()?, r.u62()?))
    }
}

/// The encoding omits whether the election was won. A request's kind implies that, and a restarted
/// member learns it again.
impl Encoded for Vote {
    fn encode(&self, w: &mut Writer) {
        w.u64(self.leader_id.term);
        self.leader_id.voted_for.encode(w);
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Vote::new(r.u62()?, MemberId::decode(r)?))
    }
}

impl Encoded for Membership {
    fn encode(&self, w: &mut Writer) {
        w.count(self.nodes().count());
        for (id, address) in self.nodes() {
            id.encode(w);
            w.str(address);
        }

        w.count(self.get_joint_config().len());
        for voters in self.get_joint_config() {
            w.count(voters.len());
            for id in voters {
                id.encode(w);
            }
        }
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = r.count(MEMBER_ID_BYTES)?;
        require(r, count <= MEMBERS_MAX, "member count")?;
        let mut members = BTreeMap::new();
        for _ in 0..count {
            let id = MemberId::decode(r)?;
            let address = r.str()?;
            require(r, address.len() <= ADDRESS_BYTES_MAX, "address")?;
            members.insert(id, address.to_owned());
        }

        // There are two sets of voters during a change of membership (joint consensus), and
        // otherwise one.
        let sets = r.count(4)?;
        require(r, matches!(sets, 1 | 2), "number of voter sets")?;
        let mut voter_sets = Vec::new();
        for _ in 0..sets {
            let voters = r.count(MEMBER_ID_BYTES)?;
            require(r, (1..=count).contains(&voters), "voter count")?;
            let voters = (0..voters).map(|_| MemberId::decode(r));
            voter_sets.push(voters.collect::<Result<BTreeSet<_>, _>>()?);
        }
        Membership::new(voter_sets, members).map_err(|_| invalid(r, "voter set"))
    }
}

impl Encoded for Entry {
    fn encode(&self, w: &mut Writer) {
        self.log_id.encode(w);
        match &self.payload {
            EntryPayload::Blank => w.u8(BLANK),
            EntryPayload::Normal(data) => {
                w.u8(DATA);
                w.bytes(&data.0);
            }
            EntryPayload::Membership(membership) => {
                w.u8(MEMBERSHIP);
                membership.encode(w);
            }
        }
    }

    /// Copies the data, so that a retained entry does not keep a larger buffer alive.
    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let log_id = LogId::decode(r)?;
        let payload = match r.u8()? {
            BLANK => EntryPayload::Blank,
            DATA => {
                let data = r.bytes()?;
                require(r, data.len() <= ENTRY_BYTES_MAX, "entry length")?;
                EntryPayload::Normal(Data(Bytes::copy_from_slice(data)))
            }
            MEMBERSHIP => EntryPayload::Membership(Membership::decode(r)?),
            _ => return Err(invalid(r, "entry type")),
        };
        Ok(Entry { log_id, payload })
    }
}

/// Returns an upper bound of an entry's encoded size.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    // A member's ID appears in the list of members and in up to two sets of voters.
    let member_bytes = |(_, address): (_, &String)| 3 * MEMBER_ID_BYTES + 4 + address.len();
    ENTRY_OVERHEAD_BYTES
        + match &entry.payload {
            EntryPayload::Blank => 0,
            EntryPayload::Normal(data) => data.0.len(),
            EntryPayload::Membership(membership) => membership.nodes().map(member_bytes).sum(),
        }
}

impl Encoded for SnapshotMeta {
    fn encode(&self, w: &mut Writer) {
        self.last_log_id.encode(w);
        self.last_membership.log_id().encode(w);
        self.last_membership.membership().encode(w);
    }

    fn decode(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let last_log_id = Option::decode(r)?;
        let membership_id = Option::decode(r)?;
        let ordered = match (&membership_id, &last_log_id) {
            (Some(membership), Some(last)) => can_precede(membership, last),
            _ => false,
        };
        require(r, ordered, "position of the snapshot's membership")?;
        Ok(SnapshotMeta {
            last_log_id,
            last_membership: StoredMembership::new(membership_id, Membership::decode(r)?),
        })
    }
}
