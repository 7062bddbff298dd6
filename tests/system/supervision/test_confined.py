"""The broker under the packaged seccomp profile and the systemd unit's filter."""

import os
import subprocess
import sys

import pytest

from system.harness.cli import BINARY
from system.harness.cluster import Standalone
from system.harness.confined import Confinement, rules

PARTITIONS = 200
# Their 40 MB exceed the tail cache but not the WAL, so the broker flushes all partitions as one group.
RECORDS = 40_000
ROUNDS_MAX = 3


def write_small_records(deploy, confinement, is_done=lambda: True):
    """Writes records of 1 kB to many partitions until `is_done`, and checks that a restart keeps them."""
    with deploy("confined", Standalone) as broker:
        broker.node.binary, broker.memory, broker.wal_size = confinement.launcher, "64MiB", "256MiB"
        topic, written = broker.start().topic(PARTITIONS), 0
        # Large batches would bypass the WAL.
        producer = broker.producer({"batch.num.messages": 4})

        while not (written and is_done()) and written < ROUNDS_MAX * RECORDS:
            # The broker avoids syncfs while the machine has much dirty data.
            os.sync()
            for number in range(RECORDS):
                producer.produce(topic, bytes(1000), partition=number % PARTITIONS)
                if (number + 1) % (4 * PARTITIONS) == 0:
                    broker.wait("the records are acknowledged", lambda: producer.flush(1) == 0)
            written += RECORDS

        broker.node.stop()
        broker.start()
        assert sum(broker.node.list_offset(topic, index, -1) for index in range(PARTITIONS)) == written


def test_small_writes_to_many_partitions_need_no_denied_call(deploy):
    # The writes cause a syncfs only on a suitable machine.
    assert "syncfs" in [name for name, _, _ in rules(without=())]
    with Confinement(BINARY) as confinement:
        write_small_records(deploy, confinement)


def test_broker_survives_the_profile_of_release_0_1_0_which_lacks_syncfs(deploy, work):
    file_system = subprocess.check_output(["stat", "--file-system", "--format=%T", work], text=True)
    if file_system.strip() not in ("ext2/ext3", "xfs"):
        pytest.skip("the broker uses syncfs only on ext4 and XFS")

    with Confinement(BINARY, without=["syncfs"]) as confinement:
        write_small_records(deploy, confinement, lambda: confinement.denied["syncfs"])
        if not confinement.denied.pop("syncfs", 0):
            pytest.skip("the broker avoided syncfs, as it does while other processes write much")


@pytest.mark.parametrize(
    ("name", "statement"),
    [
        ("mknodat", "os.mkfifo('fifo')"),  # only the profile denies it
        ("fchown", "os.fchown(os.open('.', os.O_RDONLY), -1, -1)"),  # only the unit denies it
        ("mmap", "mmap.mmap(-1, 4096, prot=mmap.PROT_WRITE | mmap.PROT_EXEC)"),
    ],
)
def test_denial_is_reported_although_the_caller_ignores_it(work, name, statement):
    program = f"import mmap, os\ntry: {statement}\nexcept PermissionError: print('denied')"
    with pytest.raises(AssertionError, match=f"denies .*'{name}'"), Confinement(sys.executable) as confinement:
        output = subprocess.check_output([sys.executable, "-c", program], executable=confinement.launcher, cwd=work)
    assert output == b"denied\n"
