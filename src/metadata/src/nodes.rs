//! The broker IDs that a standalone broker advertises to clients.
//!
//! Normally the process is one broker. It can instead advertise each *shard* (one thread per core)
//! as a broker, so that clients connect straight to the shard that has their partition. Node 1 with
//! three shards then appears as the brokers 1000, 1001 and 1002.
//!
//! Only the IDs are defined here. The server knows the addresses.

use tailwater_shards_api::ShardId;

/// The size of each process's range of shard broker IDs. It exceeds the maximum shard count.
pub const SHARD_IDS: i32 = 1000;

/// The configuration names and values in which a shard's broker differs from the process.
pub type ShardConfigs = Vec<(String, String)>;

/// The set of brokers advertised to clients.
#[derive(Clone, Debug)]
pub struct Nodes {
    node_id: i32,
    /// The configuration differences of each shard's broker. Empty when the process is advertised
    /// as a single broker.
    shards: Vec<ShardConfigs>,
}

impl Nodes {
    /// Advertises the process as a single broker.
    pub fn one(node_id: i32) -> Self {
        Self {
            node_id,
            shards: Vec::new(),
        }
    }

    /// Advertises each shard as a broker, with IDs starting at `node_id` times [`SHARD_IDS`].
    pub fn each_shard(node_id: i32, shards: Vec<ShardConfigs>) -> Self {
        assert!(!shards.is_empty(), "a process has shards");
        let nodes = Self { node_id, shards };
        assert!(
            nodes.last_id().is_some(),
            "shard broker IDs are out of range"
        );
        nodes
    }

    /// Returns the highest shard broker ID, or `None` if it is out of range.
    fn last_id(&self) -> Option<i32> {
        let last = self.shards.len().saturating_sub(1);
        let last = i32::try_from(last).ok().filter(|last| *last < SHARD_IDS)?;
        self.node_id.checked_mul(SHARD_IDS)?.checked_add(last)
    }

    /// Returns whether each shard is advertised as a separate broker.
    pub fn are_shards(&self) -> bool {
        !self.shards.is_empty()
    }

    /// Returns the broker ID under which `shard` is advertised.
    pub fn id(&self, shard: ShardId) -> i32 {
        if self.are_shards() {
            assert!(usize::from(shard.0) < self.shards.len(), "no such shard");
            self.node_id * SHARD_IDS + i32::from(shard.0)
        } else {
            self.node_id
        }
    }

    /// Returns whether `id` is one of the advertised broker IDs.
    pub fn has(&self, id: i32) -> bool {
        let first = self.id(ShardId(0));
        if !self.are_shards() {
            return id == first;
        }
        (first..=self.last_id().unwrap_or(first)).contains(&id)
    }

    /// Returns the number of advertised brokers.
    pub fn count(&self) -> usize {
        self.shards.len().max(1)
    }

    /// Formats the range of broker IDs for error messages.
    pub(crate) fn named(&self) -> String {
        let first = self.id(ShardId(0));
        match self.last_id() {
            Some(last) if self.count() > 1 => format!("{first} to {last}"),
            _ => first.to_string(),
        }
    }

    /// Returns the configuration values in which broker `id` differs from the process.
    pub fn configs(&self, id: i32) -> &[(String, String)] {
        let index = id.checked_sub(self.id(ShardId(0)));
        let index = index.and_then(|index| usize::try_from(index).ok());
        let configs = index.and_then(|index| self.shards.get(index));
        configs.map_or(&[], Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertises_one_broker_or_one_per_shard() {
        let one = Nodes::one(7);
        assert_eq!((one.id(ShardId(0)), one.id(ShardId(200))), (7, 7));
        assert_eq!((one.count(), one.named().as_str()), (1, "7"));
        assert!(one.has(7) && !one.has(8) && !one.has(7000));
        assert!(one.configs(7).is_empty());

        let of_second = vec![("node.id".to_owned(), "7001".to_owned())];
        let shards = Nodes::each_shard(7, vec![Vec::new(), of_second.clone()]);
        assert_eq!((shards.id(ShardId(0)), shards.id(ShardId(1))), (7000, 7001));
        assert_eq!(
            (shards.count(), shards.named().as_str()),
            (2, "7000 to 7001")
        );
        assert!(shards.has(7000) && shards.has(7001));
        assert!(!shards.has(7) && !shards.has(6999) && !shards.has(7002));
        assert_eq!(shards.configs(7001), of_second);
        assert!(shards.configs(7000).is_empty() && shards.configs(i32::MIN).is_empty());

        let alone = Nodes::each_shard(0, vec![Vec::new()]);
        assert_eq!((alone.id(ShardId(0)), alone.named().as_str()), (0, "0"));
        assert!(alone.has(0) && !alone.has(1));
    }
}
