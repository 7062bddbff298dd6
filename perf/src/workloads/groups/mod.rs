//! Benchmarks of the group coordinator, with many small groups and with one large group: the time
//! to form and to rebalance, heartbeat cost and memory use.
//!
//! A [`Swarm`] drives all simulated members from one thread. The members have a connection each,
//! and fetch no records.

mod member;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

pub(crate) use self::member::Protocol;
use self::member::{HEARTBEAT_INTERVAL, Member};
use super::disturbance::Background;
use crate::clock::{now_ns, timed};
use crate::deployment::{Deployment, Topic};
use crate::histogram::LatencyHistogram;
use crate::load::{Poller, WaitMode};
use crate::machine::on_cpu;
use crate::sample::Sample;

const MEMBERS: usize = 1000;
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(60);
const FORMED: &str = "formed, ms";

/// Measures 1,000 groups with one member each.
pub(crate) fn many_groups(deployment: &mut Deployment, protocol: Protocol) -> Result<Sample> {
    let topic = &deployment.create_topics(1, &[])?[0];
    let mut swarm = Swarm::new(deployment, topic, protocol)?;
    deployment.as_client(|| {
        for index in 0..deployment.scaled(MEMBERS) {
            swarm.add(&format!("group-{index}"))?;
        }
        let formed_ms = timed(|| swarm.settle())?.elapsed_ms;
        Ok(swarm.steady_state(deployment)?.with(FORMED, formed_ms))
    })
}

/// Measures one group with 1,000 members and as many partitions.
pub(crate) fn large_group(deployment: &mut Deployment, protocol: Protocol) -> Result<Sample> {
    const GROUP: &str = "large";
    let topic = &deployment.create_topics(deployment.scaled(MEMBERS), &[])?[0];
    let mut swarm = Swarm::new(deployment, topic, protocol)?;
    deployment.as_client(|| {
        for _ in 0..topic.partitions {
            swarm.add(GROUP)?;
        }
        let formed_ms = timed(|| swarm.settle())?.elapsed_ms;

        // Rebalance twice: one member leaves, then a new one joins.
        let ((leave_ms, join_ms), usage) = deployment.usage_during(|| {
            let leave_ms = timed(|| swarm.remove_last().and_then(|()| swarm.settle()))?.elapsed_ms;
            swarm.add(GROUP)?;
            Ok((leave_ms, timed(|| swarm.settle())?.elapsed_ms))
        })?;

        Ok(swarm
            .steady_state(deployment)?
            .with(FORMED, formed_ms)
            .with("rebalance after a leave, ms", leave_ms)
            .with("rebalance after a join, ms", join_ms)
            .with("broker CPU of both rebalances, ms", usage.cpu_seconds * 1e3))
    })
}

/// Returns a KIP-848 group that keeps rebalancing, because it gains a member every 10 ms, up to
/// 1,000.
pub(super) fn churn(deployment: &mut Deployment) -> Result<Background> {
    let topic = deployment
        .create_topics(deployment.scaled(MEMBERS), &[])?
        .remove(0);
    deployment.client().wait_for_coordinator(&topic.name, 0)?;
    Ok(Box::new(move |duration| {
        on_cpu(topic.client_cpus[0], || {
            let mut swarm = Swarm::empty(&topic, Protocol::Consumer)?;
            let began = Instant::now();
            while began.elapsed() < duration {
                if swarm.members.len() < MEMBERS.min(began.elapsed().as_millis() as usize / 10) {
                    swarm.add(&topic.name)?;
                }
                swarm.poll()?;
            }
            Ok(())
        })
    }))
}

/// All members of one measurement. The members of a group are adjacent.
struct Swarm<'a> {
    topic: &'a Topic,
    protocol: Protocol,
    members: Vec<Member<'a>>,
    poller: Poller,
    heartbeats: LatencyHistogram,
    /// The broker's resident memory before the first member.
    initial_mb: f64,
}

impl<'a> Swarm<'a> {
    fn new(deployment: &Deployment, topic: &'a Topic, protocol: Protocol) -> Result<Self> {
        deployment.client().wait_for_coordinator("group-0", 0)?;
        Ok(Self {
            initial_mb: deployment.memory_mb("VmRSS"),
            ..Self::empty(topic, protocol)?
        })
    }

    fn empty(topic: &'a Topic, protocol: Protocol) -> Result<Self> {
        Ok(Self {
            topic,
            protocol,
            members: Vec::new(),
            poller: Poller::new(WaitMode::Park, MEMBERS)?,
            heartbeats: LatencyHistogram::default(),
            initial_mb: 0.0,
        })
    }

    /// Connects a new member, which joins `group` on the next poll.
    fn add(&mut self, group: &str) -> Result<()> {
        let mut member = Member::new(self.topic, self.protocol, group);
        self.poller
            .add(member.client.socket()?, self.members.len())?;
        self.members.push(member);
        Ok(())
    }

    fn remove_last(&mut self) -> Result<()> {
        self.members.pop().map_or(Ok(()), Member::leave)
    }

    /// Sends the requests that are due and processes the responses that have arrived.
    fn poll(&mut self) -> Result<()> {
        let now = Instant::now();
        for member in &mut self.members {
            member.send_if_due(now)?;
        }
        for index in self.poller.ready(now_ns() + 1_000_000)? {
            self.members[*index].receive(&mut self.heartbeats)?;
        }
        Ok(())
    }

    /// Runs until the members of each group have the same epoch, and equal shares of all
    /// partitions.
    fn settle(&mut self) -> Result<()> {
        let began = Instant::now();
        let partitions = self.topic.partitions;
        let is_settled = |group: &[Member<'_>]| {
            let share = partitions / group.len()..=partitions.div_ceil(group.len());
            let is_done = |member: &Member<'_>| {
                member.is_stable
                    && member.epoch == group[0].epoch
                    && share.contains(&member.owned.len())
            };
            group.iter().all(is_done)
                && group.iter().map(|member| member.owned.len()).sum::<usize>() == partitions
        };

        while !self
            .members
            .chunk_by(|a, b| a.group == b.group)
            .all(is_settled)
        {
            ensure!(began.elapsed() < REBALANCE_TIMEOUT, "a rebalance timed out");
            self.poll()?;
        }
        Ok(())
    }

    /// Sends evenly spaced heartbeats for `duration`, and keeps only their latencies.
    fn run_heartbeats(&mut self, duration: Duration) -> Result<()> {
        let began = Instant::now();
        let count = u32::try_from(self.members.len())?;
        for (index, member) in (0..).zip(&mut self.members) {
            member.due = began + HEARTBEAT_INTERVAL * index / count;
        }

        self.heartbeats = LatencyHistogram::default();
        while began.elapsed() < duration {
            self.poll()?;
        }
        Ok(())
    }

    /// Measures heartbeats and memory while all groups are stable.
    fn steady_state(&mut self, deployment: &Deployment) -> Result<Sample> {
        // Run one interval without measuring, which spreads the members' heartbeats evenly.
        self.run_heartbeats(HEARTBEAT_INTERVAL)?;
        let duration = (deployment.duration * 3).max(HEARTBEAT_INTERVAL * 2);
        let ((), usage) = deployment.usage_during(|| self.run_heartbeats(duration))?;
        let cpu_us = usage.cpu_seconds * 1e6 / self.heartbeats.len() as f64;
        let growth_mb = deployment.memory_mb("VmRSS") - self.initial_mb;
        Ok(Sample::of("broker CPU per heartbeat, us", cpu_us)
            .with_percentiles("heartbeat", &self.heartbeats)
            .with("memory growth, MB", growth_mb))
    }
}
