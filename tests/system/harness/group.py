"""One consumer group of one client under test: its member processes, their events, and the invariants.

A member prints one line per event:

    NAME + P...              partitions assigned
    NAME - P...              partitions revoked
    NAME R P OFFSET VALUE    record received
    NAME C P:OFFSET...       commit acknowledged by the broker
    NAME E TEXT              other diagnostics

All members of a group write whole lines atomically to one pipe, so events arrive in order and a kill cannot truncate
a line. Invariants: offsets are contiguous within an assignment; the first record of an assignment is not below the
offset committed at that time; each record equals the one that was acknowledged at its offset.
"""

import os
import signal
import subprocess
import threading
import time

PARTITIONS = 6


class CheckFailed(Exception):
    pass


class Group:
    def __init__(self, client, protocol, topic, errors):
        self.label = f"{client.name} {protocol}"
        self.client, self.protocol = client, protocol
        self.topic, self.group = topic, f"{topic}-group"
        self.errors = errors
        self.lock = threading.Lock()
        self.members = {}
        self.begun = 0
        self.last = {}  # partition -> (last member to read it, time)
        self.seen = {}  # (partition, offset) -> value
        self.committed = {}  # partition -> offset, as acknowledged
        self.assignments = {}  # (member, partition) -> [committed offset when assigned, next offset or None]
        self.moves = {}  # member -> its + and - lines
        self.diagnostics = []
        self.left = []
        self.ends = {}  # (member, partition) -> the member's next offset when the partition was revoked
        self.absent = []  # a sample of the acknowledged records that no member received
        self.failure = None
        self.reader, self.writer = os.pipe()
        threading.Thread(target=self._read, args=(os.fdopen(self.reader, "rb"),), daemon=True).start()

    # Members.

    def start(self, name, protocol=None, session_ms=6000, instance=None):
        self.begun += 1
        name = f"{name}{self.begun}"
        words = self.client.command(self, protocol or self.protocol, name, session_ms, instance)
        with open(self.errors, "ab") as errors:
            if self.client.translate:
                process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
                threading.Thread(target=self._read, args=(process.stdout, name), daemon=True).start()
            else:
                process = subprocess.Popen(words, stdout=self.writer, stderr=errors)
        self.members[name] = process
        return name

    def kill(self, name):
        self.members[name].kill()
        self.members.pop(name).wait()

    def leave(self, *names):
        """Sends SIGTERM to the members and expects a clean exit."""
        for name in names:
            self.members[name].send_signal(signal.SIGTERM)
        for name in names:
            try:
                status = self.members[name].wait(30)
            except subprocess.TimeoutExpired as late:
                raise CheckFailed(f"{name} did not leave within 30 s") from late
            del self.members[name]
            if status != 0:
                raise CheckFailed(f"{name} exited with status {status}")
            self.left.append(name)

    def kill_members(self):
        for name in list(self.members):
            self.kill(name)

    def end(self):
        self.kill_members()
        os.close(self.writer)

    # Member events.

    def _read(self, pipe, name=None):
        with pipe:
            for line in pipe:
                text = line.decode(errors="replace").rstrip("\n")
                text = self.client.translate(name, text) if name else text
                if text:
                    with self.lock:
                        self._handle_event(text)

    def _handle_event(self, line):
        member, what, *rest = line.split(" ", 2)
        rest = rest[0] if rest else ""
        if what in "+-":
            self.moves.setdefault(member, []).append(line)
            for partition in map(int, rest.split()):
                if (member, partition) in self.assignments:
                    self.ends[member, partition] = self.assignments.pop((member, partition))[1]
                if what == "+":
                    self.assignments[member, partition] = [self.committed.get(partition, 0), None]
        elif what == "R":
            partition, offset, value = rest.split(" ", 2)
            self._record(member, int(partition), int(offset), value)
        elif what == "C":
            for each in rest.split():
                partition, offset = map(int, each.split(":"))
                self.committed[partition] = max(offset, self.committed.get(partition, 0))
        else:
            self.diagnostics.append(line)

    def _record(self, member, partition, offset, value):
        assignment = self.assignments.setdefault((member, partition), [self.committed.get(partition, 0), None])
        floor, following = assignment
        if following is None and offset < floor:
            self._fail(f"{member} received {partition}:{offset} again, although {floor} was committed")
        if following is not None and offset != following:
            self._fail(f"{member} received {partition}:{offset} after {following - 1}")
        if self.seen.setdefault((partition, offset), value) != value:
            self._fail(f"{partition}:{offset} is {value!r}, but was {self.seen[partition, offset]!r}")
        assignment[1] = offset + 1
        self.last[partition] = (member, time.monotonic())

    def _fail(self, why):
        self.failure = self.failure or why

    # Wait conditions.

    def is_consumed_by(self, mark, names):
        """Returns whether every partition was read since time `mark`, and the last readers are exactly `names`."""
        with self.lock:
            if self.failure:
                raise CheckFailed(self.failure)
            for name in names:
                process = self.members.get(name)
                if process is not None and process.poll() is not None:
                    raise CheckFailed(f"{name} exited with status {process.returncode}")
            readers = [self.last.get(partition) for partition in range(PARTITIONS)]
        if any(each is None or each[1] < mark for each in readers):
            return False
        return {member for member, _ in readers} == set(names)

    def owned(self, name):
        """Returns the partitions whose most recent reader is `name`."""
        with self.lock:
            return {partition for partition, (member, _) in self.last.items() if member == name}

    def missing(self, acknowledged):
        """Returns how many records of `acknowledged`, a {(partition, offset): value} map, no member received."""
        with self.lock:
            if self.failure:
                raise CheckFailed(self.failure)
            for where, value in acknowledged.items():
                if where in self.seen and self.seen[where] != value:
                    raise CheckFailed(f"{where} is {self.seen[where]!r}, not {value!r} as sent")
            gone = {where for where in acknowledged if where not in self.seen}
            for name in self.left if self.client.drops_one else []:
                following = {(partition, after) for (who, partition), after in self.ends.items() if who == name}
                if len(gone & following) == 1:
                    gone -= following
            self.absent = sorted(gone)[:8]
            return len(gone)

    def state(self):
        with self.lock:
            last = {partition: member for partition, (member, _) in sorted(self.last.items())}
            return f"last readers {last}, members {sorted(self.members)}, missing records {self.absent}, diagnostics {self.diagnostics[-3:]}"
