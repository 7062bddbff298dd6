"""Sends the same requests, for every advertised API and version, to Apache Kafka and to Tailwater.

The comparison skips only the fields in masks.txt, never an error code. Intended differences are listed with their
reasons in differences.txt. The slow variant tests a cluster of three nodes, as cluster.py describes.

Both brokers enforce ACLs, and the requests come from a super user; test_authorization.py covers other users.
"""

import collections
import contextlib

import pytest

from system.differential import cases, cluster, compare, group_kinds
from system.differential.case import Case
from system.differential.compare import APIS, SECTIONS
from system.harness.cluster import StableCluster, TwoShardBroker
from system.harness.kafka import DefaultKafka

pytestmark = pytest.mark.kafka

LIST_OFFSETS = 2
SECTION_APIS = [
    pytest.param(title, key, id=f"{title}-{APIS[key]['name']}")
    for title, section in SECTIONS.items()
    for key in section.CASES
]


class Pair:
    """The connections to both brokers, and the rules for comparing their responses."""

    def __init__(self, kafka, ours):
        self.kafka = kafka
        self.ours = ours
        self.comparator = compare.Comparator(ours.DIFFERENCES)
        self.pending_sections = list(SECTIONS)
        for broker in (kafka, ours):
            compare.wait_until_ready(broker)

    def set_up(self, title):
        """Sets up a section once, after the earlier sections, whose topics and groups it may use."""
        while title in self.pending_sections:
            section = SECTIONS[self.pending_sections.pop(0)]
            section.set_up(self.kafka)
            section.set_up(self.ours)


@pytest.fixture(scope="module", params=["standalone", pytest.param("cluster", marks=pytest.mark.slow)])
def pair(request, deploy):
    with contextlib.ExitStack() as running:
        kafka = running.enter_context(deploy("kafka", DefaultKafka)).enable_acls().start()
        if address := request.config.getoption("address"):
            ours = compare.Broker("ours", address)
        elif request.param == "cluster":
            nodes = running.enter_context(deploy("cluster", StableCluster))
            ours = cluster.ClusterBroker("ours", cluster.start(nodes))
        else:
            broker = running.enter_context(deploy("tailwater", TwoShardBroker)).enable_acls().start()
            ours = compare.Broker("ours", broker.bootstrap)

        pair = Pair(compare.Broker("Kafka", kafka.bootstrap), ours)
        yield pair

    for index, (api, case, path, _) in enumerate(pair.comparator.intended):
        if index not in pair.comparator.used:
            print(f"note: unused rule: {api} | {case.pattern} | {path.pattern}")


def test_advertised_versions_cover_kafkas(pair):
    advertised = pair.ours.advertised()
    for key, (their_first, their_last) in pair.kafka.advertised().items():
        first, last = advertised.get(key, (0, -1))
        assert first <= their_first and last == their_last, f"API {key}"


def test_exactly_the_advertised_apis_have_cases(pair):
    assert set(pair.ours.advertised()) == {key for section in SECTIONS.values() for key in section.CASES}


@pytest.mark.parametrize(("title", "key"), SECTION_APIS)
def test_responses_match(pair, title, key):
    pair.set_up(title)
    name = APIS[key]["name"]
    api_cases = SECTIONS[title].CASES[key]
    corrupted = [Case(case_name, api_cases[0].value, corrupt) for case_name, corrupt in cases.CORRUPTIONS]

    differences = []
    for version in compare.common_versions(pair.kafka, pair.ours, key):
        selected = [case for case in api_cases if case.versions[0] <= version <= case.versions[1]] + corrupted
        valid_count = sum(case.good for case in selected)
        assert valid_count >= 1 and len(selected) - valid_count >= 3, f"{name} v{version} has too few cases"

        counts = collections.Counter()
        for case in selected:
            unexplained, explained = compare.check_case(pair.comparator, (pair.kafka, pair.ours), key, version, case)
            counts["different" if unexplained else "explained" if explained else "same"] += 1
            differences += [f"{name} v{version}, {case.name}: {line}" for line in unexplained]
            for line in explained:
                print(f"  explained: {name} v{version}, {case.name}: {line}")
        print(
            f"{name:26} v{version:<3} {counts['same']:3} same, {counts['explained']:2} explained, {counts['different']:2} different"
        )
    assert not differences, "\n".join(differences)


@pytest.mark.parametrize("kind", group_kinds.KINDS)
def test_administration_matches_for_every_kind_of_group(pair, kind):
    pair.set_up("share-groups")
    differences = []
    for operation, key, request in group_kinds.OPERATIONS:
        case = group_kinds.case(kind, operation, request)
        version = compare.common_versions(pair.kafka, pair.ours, key)[-1]
        unexplained, _ = compare.check_case(pair.comparator, (pair.kafka, pair.ours), key, version, case)
        differences += [f"{case.name}: {line}" for line in unexplained]
    assert not differences, "\n".join(differences)


def test_injected_error_is_detected(pair):
    """Checks the comparison itself."""
    pair.set_up("general")
    case = next(case for case in cases.CASES[LIST_OFFSETS] if case.name == "latest")
    theirs = pair.kafka.outcome(LIST_OFFSETS, 5, case)
    ours = pair.ours.outcome(LIST_OFFSETS, 5, case)

    comparator = compare.Comparator()
    clean, _ = comparator.compare("ListOffsets", case.name, theirs, ours)
    injected, _ = comparator.compare("ListOffsets", case.name, theirs, compare.with_wrong_error_code(ours))
    assert not clean and any("error_code" in line for line in injected)
