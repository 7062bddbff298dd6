//! The faults that a test can inject into a simulated cluster. Each is added to the event list.

use std::path::Path;
use std::time::Duration;

use tailwater_shards::sim::Party;

use super::fixture::{SimCluster, WAIT_MAX};

/// The capacity of a disk that is not full.
const DISK_BYTES: u64 = 1 << 40;

impl SimCluster {
    /// Begins a graceful shutdown, as SIGTERM does. Does not wait.
    pub fn begin_stop(&mut self, node: i32) {
        self.note(format!("stop node {node}"));
        self.node_mut(node).is_stopping = true;
        if let Some(context) = self.node(node).context() {
            context.shutdown().trigger();
        }
    }

    /// Shuts a node down gracefully, and waits until it has exited.
    pub fn stop(&mut self, node: i32) {
        self.begin_stop(node);
        self.wait_until("a node to exit", WAIT_MAX, |cluster| {
            !cluster.is_running(node)
        });
    }

    /// Kills a node's process, if it is running. Its machine refuses connections.
    pub fn kill(&mut self, node: i32) {
        if let Some(process) = self.process(node) {
            self.note(format!("kill node {node}"));
            self.sim.kill(process);
        }
    }

    /// Pauses a node's process, if it is running.
    pub fn pause(&mut self, node: i32) {
        if let Some(process) = self.process(node) {
            self.note(format!("pause node {node}"));
            self.sim.pause(process);
        }
    }

    /// Resumes a node's process, if it is paused.
    pub fn resume(&mut self, node: i32) {
        if let Some(process) = self.process(node).filter(|of| self.sim.is_paused(*of)) {
            self.note(format!("resume node {node}"));
            self.sim.resume(process);
        }
    }

    /// Cuts the power of a node's machine, which is silent until the node is started again.
    pub fn power_off(&mut self, node: i32) {
        self.note(format!("power off node {node}"));
        let machine = self.machine(node).clone();
        self.sim.power_off(&machine);
    }

    /// Cuts the power of all machines at once.
    pub fn power_off_all(&mut self) {
        self.node_ids().for_each(|node| self.power_off(node));
    }

    /// Kills a node and gives it an empty disk.
    pub fn wipe(&mut self, node: i32) {
        self.kill(node);
        self.note(format!("wipe the disk of node {node}"));
        self.machine(node).wipe_disk();
    }

    /// Flips a bit in one of a node's [files](tailwater_shards::sim::Machine::files).
    pub fn corrupt(&mut self, node: i32, path: &Path, offset: u64) {
        self.note(format!(
            "corrupt {} at {offset} on node {node}",
            path.display()
        ));
        let corrupted = self.machine(node).faults().corrupt(path, offset, 0x10);
        corrupted.expect("the offset is inside a file");
    }

    /// Leaves a node's disk only `free_bytes` of free space. Appends are rejected below 1 MiB.
    pub fn fill_disk(&mut self, node: i32, free_bytes: u64) {
        self.note(format!(
            "fill the disk of node {node} to {free_bytes} free bytes"
        ));
        let machine = self.machine(node);
        machine
            .faults()
            .disk_bytes(machine.disk_used_bytes() + free_bytes);
    }

    /// Stalls a node's disk for `length`, or until [`Self::repair_disk`].
    pub fn stall_disk(&mut self, node: i32, length: Option<Duration>) {
        self.note(format!("stall the disk of node {node} for {length:?}"));
        let faults = self.machine(node).faults();
        match length {
            Some(length) => faults.stall(length),
            None => faults.stall_until_released(),
        }
    }

    /// Ends a disk's stall, lack of space and injected errors. Corruption remains.
    pub fn repair_disk(&mut self, node: i32) {
        self.note(format!("repair the disk of node {node}"));
        let faults = self.machine(node).faults();
        faults.release();
        faults.clear();
        faults.disk_bytes(DISK_BYTES);
    }

    /// Sets how far a node's wall clock is ahead.
    pub fn set_clock_offset_ms(&mut self, node: i32, offset_ms: i64) {
        self.note(format!("set the clock of node {node} to {offset_ms:+} ms"));
        self.machine(node).set_wall_clock_offset_ms(offset_ms);
    }

    /// Holds back the traffic from one node to another, and new connections between them.
    pub fn block(&mut self, from: i32, to: i32) {
        self.note(format!("block {from} -> {to}"));
        self.sim.network().split(self.party(from), self.party(to));
    }

    /// Holds back the traffic of the connections that one node opens to another, but not of the
    /// opposite ones.
    pub fn block_connections(&mut self, from: i32, to: i32) {
        self.note(format!("block the connections of {from} to {to}"));
        let server = self.machine(to).id();
        self.sim
            .network()
            .block_connections(self.party(from), server);
    }

    /// Holds back all traffic between two nodes.
    pub fn partition(&mut self, a: i32, b: i32) {
        self.note(format!("block {a} <-> {b}"));
        self.sim.network().partition(self.party(a), self.party(b));
    }

    /// Partitions a node from all other nodes. Clients still reach it.
    pub fn isolate(&mut self, node: i32) {
        for other in self.node_ids().filter(|other| *other != node) {
            self.partition(node, other);
        }
    }

    /// Holds back all traffic between a node and the clients.
    pub fn partition_from_clients(&mut self, node: i32) {
        self.note(format!("block {node} <-> clients"));
        self.sim
            .network()
            .partition(self.party(node), Party::Clients);
    }

    /// Removes all network partitions. The traffic that they held back is delivered.
    pub fn heal(&mut self) {
        self.note("heal the network");
        self.sim.network().heal_all();
    }

    /// Resets all connections of a node. Data in flight, or held back by a partition, is lost.
    pub fn reset_connections(&mut self, node: i32) {
        self.note(format!("reset the connections of node {node}"));
        let others = self.node_ids().map(|other| self.party(other));
        for other in others.chain([Party::Clients]) {
            self.sim
                .network()
                .reset_connections(self.party(node), other);
        }
    }

    /// Returns a node's machine as a party of the simulated
    /// [network](tailwater_shards::sim::Network).
    pub fn party(&self, node: i32) -> Party {
        self.machine(node).party()
    }
}
