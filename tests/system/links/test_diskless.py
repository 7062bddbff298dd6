"""Links whose source or mirror is diskless."""

import pytest

from system.links.commands import assert_read_only, links, mirror, wait_for_records, write


def start_with_bucket(new, name):
    side = new(name)
    return side.start("--remote-storage", f"file://{side.work}/bucket")


def storage_mode(side):
    return {row.get("storage_mode") for row in side.cli.rows("topics", "describe", "orders")}


def test_topic_migrates_into_diskless_mode_and_switches_back_and_forth(east, new):
    west = start_with_bucket(new, "west")
    mirror(east, west, "--storage-mode", "diskless", status=1, says="--remote-storage")
    mirror(west, east, "--storage-mode", "diskless")
    wait_for_records(west, "first")
    assert storage_mode(west) == {"diskless"}

    # The second switchover freezes and reverses the diskless topic, and the third promotes it again.
    records = ["first"]
    for old, active in ((east, west), (west, east), (east, west)):
        links(active, "switchover")
        assert_read_only(old)
        records.append(f"record{len(records)}")
        write(active, records[-1])
        wait_for_records(old, *records)
    assert [row["status"] for row in links(east, "verify")] == ["equal"]
    assert storage_mode(west) == {"diskless"} != storage_mode(east)

    links(west, "alter", "--tiered=false")
    assert "storage.mode" not in {row["config"] for row in links(west, "describe")}


@pytest.mark.slow
def test_diskless_mirror_is_restored_as_an_ordinary_topic(east, new):
    east.cli.run("produce", "orders", stdin=b"second\nthird\n")
    east.delete_records("orders", 2)
    west = start_with_bucket(new, "west")
    mirror(west, east, "--storage-mode", "diskless")
    wait_for_records(west, "third")
    west.node.kill()

    restored = new("restored")
    url = f"file://{west.work}/bucket"
    restored.cli.run("verify", url)
    restored.cli.run("restore", url, "--data-dir", restored.node.data, "--node-id", 1)
    restored.start("--remote-storage", url)
    write(restored, "fourth")
    wait_for_records(restored, "third", "fourth")
