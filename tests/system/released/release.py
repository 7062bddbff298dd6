"""The archives of one release, and what the release itself read from them."""

import contextlib
import json
import math
import os
import shutil
import socket
import subprocess
import tarfile
import time
import uuid
from compression.zstd import CompressionParameter
from pathlib import Path

from system.harness.waiting import wait_until
from system.released.clock import Clock

# The work directory in the test's mount namespace. Stored paths begin with it.
ROOT = Path("/run/released")
# The time that passes for the product between packing an archive and opening it.
DOWNTIME_S = 60
# How long a result may take to appear after its job has caught up, and how long it must last to be recorded.
RESULT_TIMEOUT_S, RECORDED_AFTER_S = 120, 3
COMPRESSION = {CompressionParameter.compression_level: 19, CompressionParameter.window_log: 27}


def comparable(found, expected):
    """Removes the harmless differences from `expected`: the fields that a later build has added, and rounding errors."""
    if isinstance(found, float) and isinstance(expected, float) and math.isclose(found, expected, abs_tol=2e-6):
        return expected
    if isinstance(found, dict) and isinstance(expected, dict):
        return {key: comparable(value, expected[key]) for key, value in found.items() if key in expected}
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        return list(map(comparable, found, expected))
    return found


def as_json(value):
    def text(other):
        return other.decode(errors="backslashreplace") if isinstance(other, bytes) else str(other)

    return json.loads(json.dumps(value, default=text))


def formatted(value, indent=""):
    """Returns JSON with a line for each row."""
    line = json.dumps(value)
    if len(line) <= 120 or not isinstance(value, dict | list):
        return line

    inner = indent + " "
    if isinstance(value, list):
        return "[\n" + ",\n".join(inner + formatted(item, inner) for item in value) + f"\n{indent}]"
    members = (f"{inner}{json.dumps(key)}: {formatted(item, inner)}" for key, item in value.items())
    return "{\n" + ",\n".join(members) + f"\n{indent}}}"


def anonymous(member):
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=int(member.mtime), deep=False)


class Release:
    """A release's directory, which has NAME.tar.zst and NAME.json for each scenario.

    An archive holds the subdirectories of `ROOT`. Its JSON file has the readings that tests compare by label, and the
    `notes` that a test needs to continue, such as producer IDs. While recording, the first reading of a label is kept.
    """

    def __init__(self, directory, work, is_recording):
        self.directory, self.is_recording = directory, is_recording
        self.running = contextlib.ExitStack()  # the deployments and servers
        self.file, self.stored = None, {"notes": {}, "readings": {}}

        ROOT.mkdir()
        subprocess.run(["mount", "--bind", work, ROOT], check=True)
        os.unshare(os.CLONE_NEWUTS)
        socket.sethostname("localhost")
        self.clock = Clock(ROOT)
        self.reboot()

    @property
    def notes(self):
        return self.stored["notes"]

    def reboot(self):
        """Gives the machine a new boot ID, so that the one that has written an archive behaves like any other."""
        boot_id = str(uuid.uuid4())
        (ROOT / boot_id).write_text(f"{boot_id}\n")
        subprocess.run(["mount", "--bind", ROOT / boot_id, "/proc/sys/kernel/random/boot_id"], check=True)

    def close(self):
        self.running.close()
        for directory in ROOT.glob("*/"):
            shutil.rmtree(directory, ignore_errors=True)

    def deploy(self, kind, *arguments):
        """Returns a `Deployment` with the scenario's clock. It is killed after the scenario is written, or after the test."""
        deployment = self.running.enter_context(contextlib.closing(kind(ROOT, *arguments)))
        deployment.environment |= self.clock.environment
        for process in deployment.processes:
            process.environment |= self.clock.environment
        return deployment

    def open(self, name, write):
        """Unpacks a scenario. While recording a new one, first calls `write`, and packs what it leaves when killed."""
        archive, self.file = self.directory / f"{name}.tar.zst", self.directory / f"{name}.json"
        if self.is_recording and not archive.exists():
            write(self)
            self.running.close()
            self.stored["time_s"] = self.clock.now_s()
            self.save()
            with tarfile.open(ROOT / archive.name, "w:zst", options=COMPRESSION) as tar:
                for directory in sorted(ROOT.glob("*/")):
                    tar.add(directory, directory.name, filter=anonymous)
            shutil.copyfile(ROOT / archive.name, archive)
            self.close()
            self.reboot()

        self.stored = json.loads(self.file.read_text())
        with tarfile.open(archive) as tar:
            tar.extractall(ROOT, filter="tar")
        self.clock.set(self.stored["time_s"] + DOWNTIME_S)

    def save(self):
        self.file.write_text(formatted(self.stored) + "\n")

    def same(self, label, value):
        """Asserts that a value equals the release's reading with this label."""
        readings, found = self.stored["readings"], as_json(value)
        if self.is_recording and label not in readings:
            readings[label] = found
            self.save()

        assert comparable(found, readings[label]) == readings[label], f"{label!r} differs from {self.file}"
        return found

    def eventually(self, label, read):
        """Like `same`, for a function whose result may still change, such as the rows of a view with due timers."""
        readings, found = self.stored["readings"], None

        def has_settled():
            nonlocal found
            previous, found = found, as_json(read())
            if label in readings:
                return comparable(found, readings[label]) == readings[label]
            if found == previous:
                return True
            # No event says that a result is final, and there is no expected one yet.
            time.sleep(RECORDED_AFTER_S)
            return False

        assert self.is_recording or label in readings, f"{self.file} lacks {label!r}"
        with contextlib.suppress(TimeoutError):
            wait_until(f"{label} is as expected", has_settled, RESULT_TIMEOUT_S, pause_max_s=0.5)
        return self.same(label, found)
