//! A replica's role, which decides what besides the local log limits the high watermark.

use tailwater_metadata::PartitionState;

use crate::follower_progress::Followers;

/// The role of a replica in its partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// Leads a partition that has no other replica. The local log alone decides what is committed.
    SoleLeader,
    /// Leads a partition that has other replicas.
    Leader {
        /// The node IDs of the other in-sync replicas, all of which must have a record before it is committed.
        in_sync_followers: Vec<i32>,
    },
    /// Follows another replica. It commits nothing on its own, so its high watermark stays where it was. The broker
    /// does not assign this role yet.
    Follower,
    /// The only replica of a shadow topic's partition. It copies records that its source cluster has already committed,
    /// so the local log alone decides what is visible. It accepts no produce requests.
    Shadow,
}

impl Role {
    /// Returns the role of the partition's leader.
    pub fn of_leader(state: &PartitionState) -> Self {
        if state.replicas.len() == 1 {
            return Self::SoleLeader;
        }
        let followers = state.isr.iter().filter(|node| **node != state.leader);
        Self::Leader {
            in_sync_followers: followers.copied().collect(),
        }
    }
}

/// A [`Role`] with the state that it needs.
pub(crate) enum RoleState {
    SoleLeader,
    /// Boxed to keep partitions without followers small.
    Leader(Box<Followers>),
    Follower,
    Shadow,
}

impl RoleState {
    /// Changes the role. Tasks that wait for followers are woken, so that they check their condition again.
    pub(crate) fn change_to(&mut self, role: Role) {
        let mut followers = match std::mem::replace(self, Self::Follower) {
            Self::Leader(followers) => Some(followers),
            Self::SoleLeader | Self::Follower | Self::Shadow => None,
        };
        if let Some(followers) = &mut followers {
            followers.wake_upto(i64::MAX);
        }
        *self = match role {
            Role::SoleLeader => Self::SoleLeader,
            Role::Follower => Self::Follower,
            Role::Shadow => Self::Shadow,
            Role::Leader { in_sync_followers } => {
                let mut followers = followers.unwrap_or_default();
                followers.set_in_sync(&in_sync_followers);
                Self::Leader(followers)
            }
        };
    }

    #[inline]
    pub(crate) fn is_leader(&self) -> bool {
        matches!(self, Self::SoleLeader | Self::Leader(_))
    }

    /// Returns the offset up to which the other replicas allow the high watermark to advance.
    #[inline]
    pub(crate) fn replicated_end(&self) -> i64 {
        match self {
            Self::Leader(followers) => followers.replicated_end(),
            Self::Follower => 0,
            Self::SoleLeader | Self::Shadow => i64::MAX,
        }
    }
}
