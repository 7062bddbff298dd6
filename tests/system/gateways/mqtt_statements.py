"""The numbered statements of the OASIS standards MQTT 3.1.1 (version 4) and MQTT 5.0, and what covers each.

IDs are written without their prefix: "3.1.2-4,6" stands for MQTT-3.1.2-4 and MQTT-3.1.2-6, and "3.1.2-4..6" includes MQTT-3.1.2-5.
"""

import pytest

ALL = {
    4: """1.5.3-1..3 2.2.2-1,2 2.3.1-1..7 3.1.0-1,2 3.1.2-1..24 3.1.3-1..11 3.1.4-1..5 3.2.0-1 3.2.2-1..6 3.3.1-1..12 3.3.2-1..3 3.3.4-1
        3.3.5-1,2 3.6.1-1 3.8.1-1 3.8.3-1..4 3.8.4-1..6 3.9.3-1,2 3.10.1-1 3.10.3-1,2 3.10.4-1..6 3.12.4-1 3.14.1-1 3.14.4-1..3 4.1.0-1,2
        4.3.1-1 4.3.2-1,2 4.3.3-1,2 4.4.0-1 4.5.0-1,2 4.6.0-1..6 4.7.1-1..3 4.7.2-1 4.7.3-1..4 4.8.0-1,2 6.0.0-1..4 7.0.0-1,2 7.1.1-1 7.1.2-1""",
    5: """1.5.4-1..3 1.5.5-1 1.5.7-1 2.1.3-1 2.2.1-2..6 2.2.2-1 3.1.0-1,2 3.1.2-1..30 3.1.3-1..12 3.1.4-1..6 3.2.0-1,2 3.2.2-1..22 3.3.1-1..13
        3.3.2-1..20 3.3.4-1..10 3.4.2-1..3 3.5.2-1..3 3.6.1-1 3.6.2-1..3 3.7.2-1..3 3.8.1-1 3.8.3-1..5 3.8.4-1..8 3.9.2-1,2 3.9.3-1,2 3.10.1-1
        3.10.3-1,2 3.10.4-1..6 3.11.2-1,2 3.11.3-1,2 3.12.4-1 3.14.0-1 3.14.1-1 3.14.2-1..4 3.14.4-1..3 3.15.1-1 3.15.2-1..3 4.1.0-1,2 4.2.0-1
        4.3.1-1 4.3.2-1..5 4.3.3-1..13 4.4.0-1,2 4.5.0-1,2 4.6.0-1..6 4.7.0-1 4.7.1-1,2 4.7.2-1 4.7.3-1..4 4.8.2-1..6 4.9.0-1..3 4.12.0-1..7
        4.12.1-1,2 4.13.1-1 4.13.2-1 6.0.0-1..4""",
}
WITHOUT_OWN_TEST = {
    "mqtt_client.py asserts it for every packet": {
        4: "2.3.1-5..7 3.2.0-1 3.2.2-4,6 3.8.4-2 3.9.3-2",
        5: """1.5.5-1 2.2.1-2,5,6 3.2.0-1,2 3.2.2-1,6,8 3.4.2-1 3.5.2-1 3.6.2-1 3.7.2-1 3.8.4-2 3.9.3-2 3.11.3-2 3.14.0-1 3.14.2-1,2 3.14.4-1
            3.1.2-27""",
    },
    "it binds only clients": {
        4: "2.3.1-2,3 3.1.2-23 3.14.4-1,2 4.5.0-2 6.0.0-3 7.1.2-1",
        5: "3.1.2-20,21,30 3.2.2-4,5,11,14,15,18,21 3.3.2-10 3.3.4-7,8 4.5.0-2 4.6.0-1..4 4.12.0-3 4.12.1-1 6.0.0-3",
    },
    "it binds only servers that lack wildcards, a QoS or retained messages": {4: "3.8.3-2", 5: "3.2.2-10,12,13"},
    "the gateway has no enhanced authentication, which is optional": {5: "3.15.2-1..3 4.12.0-2,4,5 4.12.1-2"},
    "the gateway grants at most QoS 1 to shared subscriptions": {5: "4.8.2-4,5"},
    "the gateway is not a client of other servers": {4: "7.0.0-1"},
}
# The gateway deviates from MQTT-4.4.0-1 for shared subscriptions: it resends their messages as new ones, to any member.
# Filled by `cases` as the tests are imported.
TESTED = {4: set(), 5: set()}


def expand(text):
    """Returns the set of full IDs."""
    words = (word.split("-") for word in text.split())
    ranges = ((section, part.split("..")) for section, parts in words for part in parts.split(","))
    return {
        f"MQTT-{section}-{number}"
        for section, bounds in ranges
        for number in range(int(bounds[0]), int(bounds[-1]) + 1)
    }


def cases(v4, v5):
    """Records the IDs, and returns the versions that have any. "" stands for a rule without a number, and None for no rule."""
    versions = {version: ids for version, ids in [(4, v4), (5, v5)] if ids is not None}
    for version, ids in versions.items():
        TESTED[version] |= expand(ids)
    return list(versions)


def covers(v4=None, v5=None):
    """Runs a test with each `version` for which it cites statements."""
    return pytest.mark.parametrize("version", cases(v4, v5), ids="v{}".format)


def covers_each(argument, table):
    """Runs a test for each entry NAME: (IDs of version 4, IDs of version 5, the value of `argument`)."""
    rows = [
        pytest.param(version, value, id=f"v{version}-{name}")
        for name, (v4, v5, value) in table.items()
        for version in cases(v4, v5)
    ]
    return pytest.mark.parametrize(["version", argument], rows)
