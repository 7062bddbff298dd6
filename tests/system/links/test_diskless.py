"""Links whose source or mirror is diskless."""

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
