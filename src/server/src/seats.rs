//! Connection limits, in total and per client address.
//!
//! Shard 0 owns the counts for all ports. Each accepted socket gets a permit, which moves to the serving shard and is
//! released when dropped there.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tailwater_security::Bucket;
use tailwater_shards::{Counter, ShardId, now};

use crate::config::ConnectionLimits;

/// Addresses without connections are evicted once the table exceeds the number of open connections by this many
/// entries.
const STALE_ADDRESSES_MAX: usize = 1024;

/// The reason for rejecting a connection.
#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
pub(crate) enum Turned {
    #[error("max.connections ({0}) reached")]
    Full(usize),
    #[error("max.connections.per.ip ({0}) reached")]
    AddressFull(usize),
    #[error("the client address exceeds its quota of {0} new connections per second")]
    AddressTooFast(f64),
}

impl Turned {
    /// Returns the counter for this kind of rejection.
    pub(crate) fn counter(self) -> Counter {
        match self {
            Self::Full(_) => Counter::RefusedConnections,
            Self::AddressFull(_) | Self::AddressTooFast(_) => Counter::RefusedConnectionsOfAddress,
        }
    }
}

/// One connection's entry in the connection counts, released on drop.
#[derive(Debug)]
pub(crate) struct Seat {
    of_shard: Arc<AtomicUsize>,
    of_address: Arc<AtomicUsize>,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.of_shard.fetch_sub(1, Ordering::Relaxed);
        self.of_address.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Limits on new connections per second.
pub(crate) struct Pace {
    /// `max.connection.creation.rate`.
    pub(crate) all: u32,
    /// The connection rate quota of the client's address.
    pub(crate) of_address: Option<f64>,
    /// The burst size, expressed as time at the allowed rate.
    pub(crate) window: Duration,
}

/// The connection count and rate of one client address.
#[derive(Default)]
struct OfAddress {
    open: Arc<AtomicUsize>,
    came: Bucket,
}

/// Connection counts and limits. Other shards only decrement the counts, by dropping permits.
pub(crate) struct Seats {
    connections_max: usize,
    per_address_max: usize,
    shards: Vec<Arc<AtomicUsize>>,
    addresses: BTreeMap<IpAddr, OfAddress>,
    came: Bucket,
}

impl Seats {
    pub(crate) fn new(shards: u16, limits: &ConnectionLimits) -> Self {
        Self {
            connections_max: limits.connections_max,
            per_address_max: limits.connections_per_ip_max,
            shards: (0..shards).map(|_| Arc::default()).collect(),
            addresses: BTreeMap::new(),
            came: Bucket::default(),
        }
    }

    /// Charges a new connection to the rate limits. Returns how long to delay accepting.
    ///
    /// # Errors
    /// The address exceeds its rate quota; the connection must be closed.
    pub(crate) fn pace(&mut self, address: IpAddr, pace: &Pace) -> Result<Duration, Turned> {
        let at = now().as_nanos();
        if let Some(rate) = pace.of_address {
            self.forget_stale();
            let came = &self.addresses.entry(address).or_default().came;
            if came.wait(pace.window, at) > Duration::ZERO {
                return Err(Turned::AddressTooFast(rate));
            }
            came.take(1.0, rate, pace.window, at);
        }
        if pace.all == i32::MAX.unsigned_abs() {
            return Ok(Duration::ZERO);
        }
        Ok(self
            .came
            .take(1.0, f64::from(pace.all.max(1)), pace.window, at))
    }

    /// Admits a connection to the shard with the fewest connections, the first one on a tie.
    ///
    /// # Errors
    /// A limit is reached; the connection must be closed.
    pub(crate) fn admit(&mut self, address: IpAddr) -> Result<(ShardId, Seat), Turned> {
        let counts = self
            .shards
            .iter()
            .map(|count| count.load(Ordering::Relaxed));
        let fewest = counts.enumerate().min_by_key(|(_, count)| *count);
        let (index, _) = fewest.expect("a server has at least one shard");
        let shard = ShardId(u16::try_from(index).expect("shards are counted in u16"));
        Ok((shard, self.admit_to(shard, address)?))
    }

    /// Admits a connection that arrived on the port of `shard`. The limits apply to all ports together, so one shard
    /// may use them entirely.
    ///
    /// # Errors
    /// As [`Seats::admit`].
    pub(crate) fn admit_to(&mut self, shard: ShardId, address: IpAddr) -> Result<Seat, Turned> {
        if self.open() >= self.connections_max {
            return Err(Turned::Full(self.connections_max));
        }
        self.forget_stale();
        let of_address = &self.addresses.entry(address).or_default().open;
        if of_address.load(Ordering::Relaxed) >= self.per_address_max {
            return Err(Turned::AddressFull(self.per_address_max));
        }
        let of_shard = self
            .shards
            .get(usize::from(shard.0))
            .expect("the shard exists");
        of_shard.fetch_add(1, Ordering::Relaxed);
        of_address.fetch_add(1, Ordering::Relaxed);
        Ok(Seat {
            of_shard: Arc::clone(of_shard),
            of_address: Arc::clone(of_address),
        })
    }

    /// Returns the number of open connections.
    fn open(&self) -> usize {
        self.shards
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .sum()
    }

    fn forget_stale(&mut self) {
        if self.addresses.len() > self.open() + STALE_ADDRESSES_MAX {
            self.addresses
                .retain(|_, of| of.open.load(Ordering::Relaxed) > 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn limits(all: usize, per_ip: usize) -> ConnectionLimits {
        ConnectionLimits {
            connections_max: all,
            connections_per_ip_max: per_ip,
            ..ConnectionLimits::default()
        }
    }

    #[test]
    fn a_connection_goes_to_the_shard_with_the_fewest() {
        let mut seats = Seats::new(3, &limits(100, 100));
        let mut taken: Vec<_> = (0..6).map(|_| seats.admit(address(1)).unwrap()).collect();
        let shards: Vec<_> = taken.iter().map(|(shard, _)| shard.0).collect();
        assert_eq!(shards, [0, 1, 2, 0, 1, 2]);
        taken.remove(4);
        assert_eq!(seats.admit(address(1)).unwrap().0, ShardId(1));
    }

    #[test]
    fn the_limits_hold_over_all_ports_together_and_the_rest_goes_where_room_is() {
        let mut seats = Seats::new(2, &limits(5, 4));
        let _own: Vec<_> = (0..3)
            .map(|_| seats.admit_to(ShardId(0), address(1)).unwrap())
            .collect();
        let (shard, _seat) = seats.admit(address(1)).unwrap();
        assert_eq!(shard, ShardId(1), "connections to a shard's own port count towards its load");
        let per_address = seats.admit_to(ShardId(1), address(1)).unwrap_err();
        assert_eq!(per_address, Turned::AddressFull(4));
        let _fifth = seats.admit_to(ShardId(0), address(2)).unwrap();
        let all = seats.admit_to(ShardId(1), address(3)).unwrap_err();
        assert_eq!(all, Turned::Full(5));
        assert_eq!(seats.admit(address(3)).unwrap_err(), Turned::Full(5));
    }

    #[test]
    fn a_place_comes_back_when_its_connection_ends() {
        let mut seats = Seats::new(2, &limits(2, 100));
        let first = seats.admit(address(1)).unwrap();
        let _second = seats.admit(address(2)).unwrap();
        assert_eq!(seats.admit(address(3)).unwrap_err(), Turned::Full(2));
        drop(first);
        assert!(seats.admit(address(3)).is_ok());
    }

    #[test]
    fn one_address_cannot_take_more_than_its_share() {
        let mut seats = Seats::new(2, &limits(100, 1));
        let first = seats.admit(address(1)).unwrap();
        assert_eq!(seats.admit(address(1)).unwrap_err(), Turned::AddressFull(1));
        assert!(seats.admit(address(2)).is_ok());
        drop(first);
        assert!(seats.admit(address(1)).is_ok());
    }

    #[test]
    fn addresses_that_left_are_forgotten() {
        let mut seats = Seats::new(1, &limits(usize::MAX, 1));
        for n in 0..5_000_u32 {
            drop(seats.admit(IpAddr::from(n.to_be_bytes())).unwrap());
        }
        assert!(seats.addresses.len() <= STALE_ADDRESSES_MAX + 2);
    }
}
