"""Sends every API and version to Apache Kafka and to Tailwater, as a user without ACLs and as a user with the
minimum ACLs. The responses must be the same, apart from the intended differences in differences.txt.
"""

from typing import NamedTuple

import pytest

from system.differential import authorization, compare
from system.differential.authorization import REQUIRED_ACLS, SKIPPED_APIS, User
from system.differential.compare import APIS, SECTIONS
from system.harness.cluster import TwoShardBroker
from system.harness.kafka import DefaultKafka

pytestmark = pytest.mark.kafka

USERS = ["nobody", "somebody"]
SECTION_APIS = [
    pytest.param(title, key, id=f"{title}-{APIS[key]['name']}")
    for title, section in SECTIONS.items()
    for key in section.CASES
    if key not in SKIPPED_APIS
]


class Side(NamedTuple):
    superuser: compare.Broker
    sasl_address: str


@pytest.fixture(scope="module")
def sides(deploy):
    """Kafka and Tailwater by name, with the state of all sections and with the users."""
    with deploy("kafka", DefaultKafka) as kafka, deploy("tailwater", TwoShardBroker) as tailwater:
        sides = {}
        for name, broker in (("Kafka", kafka), ("Tailwater", tailwater)):
            broker.enable_acls().start()
            superuser = compare.Broker(name, broker.bootstrap)
            compare.wait_until_ready(superuser)
            sides[name] = Side(superuser, broker.sasl_bootstrap)
        for section in SECTIONS.values():
            for side in sides.values():
                section.set_up(side.superuser)
        for user in USERS:
            for side in sides.values():
                authorization.make_user(*side, user)
        yield sides


@pytest.mark.parametrize(("title", "key"), SECTION_APIS)
@pytest.mark.parametrize("user", USERS)
def test_responses_match(sides, user, title, key):
    """Sends one valid request in every version. `nobody` has no ACLs, and `somebody` has the required ones."""
    superusers = [side.superuser for side in sides.values()]
    if user == "somebody":
        for superuser in superusers:
            authorization.set_acls(superuser, user, REQUIRED_ACLS.get(key, []))

    comparator = compare.Comparator()
    pair = [User(*side, user) for side in sides.values()]
    differences = []
    for version in compare.common_versions(*superusers, key):
        case = next(
            case for case in SECTIONS[title].CASES[key] if case.good and case.versions[0] <= version <= case.versions[1]
        )
        unexplained, explained = compare.check_case(comparator, pair, key, version, case)
        differences += [f"v{version}, {case.name}: {line}" for line in unexplained]
        print(f"v{version}, {case.name}: explained differences: {explained}")
    assert not differences, "\n".join(differences)


def test_delegation_tokens_match(sides):
    assert authorization.tokens(*sides["Tailwater"]) == authorization.tokens(*sides["Kafka"])


@pytest.mark.parametrize("name", ["Kafka", "Tailwater"])
def test_request_percentage_quota_is_enforced(sides, name):
    assert authorization.throttled(*sides[name])
