//! The faults that a test can inject into a simulated cluster. Each is added to the event list.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tailwater_shards::sim::{DiskBackup, Party};

use super::fixture::{SimCluster, WAIT_MAX};

/// The capacity of a disk that is not full.
const DISK_BYTES: u64 = 1 << 40;
/// The size to which a WAL batch is padded.
const WAL_BLOCK_BYTES: usize = 4096;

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

    /// Flips a bit in the last WAL batch of each shard of a node that has crashed. Recovery
    /// cannot tell such a batch from a torn write, but a staging buffer may still have a copy.
    pub fn damage_last_writes(&mut self, node: i32) {
        let machine = self.machine(node).clone();

        // The name of a WAL file is its generation, shard and sequence number, so a later file of a
        // shard replaces an earlier one here.
        let mut last_blocks: BTreeMap<String, (PathBuf, usize)> = BTreeMap::new();
        for (path, _) in machine.files() {
            if path.extension().is_some_and(|extension| extension == "wal") {
                // A power cut can leave a block that was being written unreadable.
                let bytes = machine.read_file(&path).unwrap_or_default();
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                let shard = name.split('-').nth(1).unwrap_or_default().to_owned();
                let mut blocks = bytes.chunks(WAL_BLOCK_BYTES);
                let last_used = blocks.rposition(|block| block != [0; WAL_BLOCK_BYTES]);
                // The first block is the file's header.
                if let Some(block) = last_used.filter(|block| *block > 0) {
                    last_blocks.insert(shard, (path, block * WAL_BLOCK_BYTES));
                }
            }
        }

        // The first byte of a batch's last block is never padding.
        for (path, offset) in last_blocks.into_values() {
            self.corrupt(node, &path, offset as u64);
        }
        self.monitor.expect_unnoticed_loss(node);
    }

    /// Gives a stopped node an earlier copy of its disk, and does not set `restored_from_backup`.
    pub fn restore_unnoticed(&mut self, node: i32, disk: &DiskBackup) {
        self.note(format!("restore the disk of node {node} without the flag"));
        self.machine(node).restore_disk(disk);
        self.monitor.expect_unnoticed_loss(node);
    }

    /// Starts a node, and kills it as soon as it has recovered its data directory.
    pub fn start_and_kill(&mut self, node: i32) {
        self.start(node);
        self.wait_until("a node to recover its directory", WAIT_MAX, |cluster| {
            cluster.image(node).is_some()
        });
        self.kill(node);
    }

    /// Leaves a node's disk only `free_bytes` of free space. Appends are rejected below 1 MiB.
    pub fn fill_disk(&mut self, node: i32, free_bytes: u64) {
        self.note(format!(
            "fill the disk of node {node} to {free_bytes} free bytes"
        ));
        self.node_mut(node).has_disk_fault = true;
        let machine = self.machine(node);
        machine
            .faults()
            .disk_bytes(machine.disk_used_bytes() + free_bytes);
    }

    /// Stalls a node's disk for `length`, or until [`Self::repair_disk`].
    pub fn stall_disk(&mut self, node: i32, length: Option<Duration>) {
        self.note(format!("stall the disk of node {node} for {length:?}"));
        self.node_mut(node).has_disk_fault = true;
        let faults = self.machine(node).faults();
        match length {
            Some(length) => faults.stall(length),
            None => faults.stall_until_released(),
        }
    }

    /// Ends a disk's stall, lack of space and injected errors. Corruption remains.
    pub fn repair_disk(&mut self, node: i32) {
        self.note(format!("repair the disk of node {node}"));
        self.node_mut(node).has_disk_fault = false;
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
        self.mark_cut_off([from, to]);
        self.sim.network().split(self.party(from), self.party(to));
    }

    /// Holds back the traffic of the connections that one node opens to another, but not of the
    /// opposite ones.
    pub fn block_connections(&mut self, from: i32, to: i32) {
        self.note(format!("block the connections of {from} to {to}"));
        self.mark_cut_off([from, to]);
        let server = self.machine(to).id();
        self.sim
            .network()
            .block_connections(self.party(from), server);
    }

    /// Holds back all traffic between two nodes.
    pub fn partition(&mut self, a: i32, b: i32) {
        self.note(format!("block {a} <-> {b}"));
        self.mark_cut_off([a, b]);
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
        for node in &mut self.nodes {
            node.is_cut_off = false;
        }
    }

    /// Records that the network may cost `nodes` their sessions, until [`Self::heal`].
    pub(super) fn mark_cut_off(&mut self, nodes: impl IntoIterator<Item = i32>) {
        for node in nodes {
            self.node_mut(node).is_cut_off = true;
        }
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
