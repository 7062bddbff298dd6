"""Open Kafka connections end when their credentials are revoked, on every node and shard."""

import base64
import contextlib

import pytest

from system.harness import protocol
from system.harness.cluster import StableCluster, Standalone
from system.harness.deployment import unique
from system.harness.node import APIS, AuthenticationFailed, Login

FETCH, METADATA, SASL_HANDSHAKE, SASL_AUTHENTICATE = 1, 3, 17, 36
CREATE_TOKEN, EXPIRE_TOKEN, ALTER_CREDENTIALS = 38, 40, 51
TOKEN_AUTHORIZATION_FAILED = 65
TOPIC = "quiet"
SERVICES = Login("services", "the password of the services")


@pytest.fixture(scope="module", params=[Standalone, StableCluster], ids=["one node", "three nodes"])
def brokers(request, deploy):
    with deploy("revocation", request.param) as brokers:
        for node in brokers.nodes.values():
            node.shards = 2
        password = brokers.work / "services.password"
        password.write_text(SERVICES.password)
        password.chmod(0o600)
        settings = {"sasl.enabled.mechanisms": "SCRAM-SHA-512,PLAIN", "services-user": f"{SERVICES.name}={password}"}
        brokers.enable_acls().configure(settings).start()
        brokers.create_topic(TOPIC, 1)
        brokers.cli.run("acls", "allow", "*", "read", f"topic:{TOPIC}")
        yield brokers


class Sessions:
    """Opens connections to the SASL listeners, and closes them after the test."""

    def __init__(self, brokers, cleanup):
        self.brokers, self.cleanup = brokers, cleanup

    def user(self, *grants, name=None):
        return Login(*self.brokers.user(name or unique("user"), *grants).split(":"))

    def connect(self, node):
        address = node.listeners.rpartition("SASL_PLAINTEXT://")[2]
        return self.cleanup.enter_context(contextlib.closing(protocol.Connection(address, APIS)))

    def open(self, login, node=None):
        """Authenticates, as soon as the node has the credentials."""

        def attempt():
            with contextlib.suppress(AuthenticationFailed):
                login.authenticate(connection := self.connect(node or self.brokers.nodes[1]))
                return connection

        return self.brokers.wait(f"{login.name} authenticates", attempt)

    def everywhere(self, login):
        """Opens two connections to each node, which its shards share."""
        return [self.open(login, node) for node in self.brokers.running() for _ in range(2)]

    def token(self, login, lifetime_ms=-1, owner=None):
        request = {"renewers": [], "max_lifetime_ms": lifetime_ms}
        request |= {"owner_principal_type": owner and "User", "owner_principal_name": owner and owner.name}
        connection = self.open(login)

        def create():
            token = connection.call(CREATE_TOKEN, 3, request)
            return token["error_code"] == 0 and token

        token = self.brokers.wait("the token is created", create)
        return Login(token["token_id"], base64.b64encode(token["hmac"]).decode(), is_token=True)

    def remove(self, login):
        self.brokers.cli.run("users", "remove", login.name, "-y")


@pytest.fixture
def sessions(brokers):
    with contextlib.ExitStack() as cleanup:
        yield Sessions(brokers, cleanup)


def assert_closed(*connections):
    """Waits, without sending anything, until the broker has closed the connections."""
    for connection in connections:
        assert connection.socket.recv(1) == b""


def assert_open(*connections):
    for connection in connections:
        assert connection.call(METADATA, 12, {"topics": []})["brokers"]


def test_removed_user_loses_idle_and_waiting_connections(brokers, sessions):
    leaver = sessions.user()
    idle, others = sessions.everywhere(leaver), sessions.everywhere(sessions.user())

    plain = sessions.connect(brokers.nodes[1])
    plain.call(SASL_HANDSHAKE, 1, {"mechanism": "PLAIN"})
    assert plain.call(SASL_AUTHENTICATE, 1, {"auth_bytes": f"\0{leaver.name}\0{leaver.password}"})["error_code"] == 0

    waiting = sessions.open(leaver, brokers.leader(TOPIC, 0))
    topics = [{"topic": TOPIC, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}]}]
    fetch = {"replica_id": -1, "max_wait_ms": 600_000, "min_bytes": 1, "max_bytes": 1000, "topics": topics}
    waiting.start(FETCH, 4, fetch)

    sessions.remove(leaver)
    assert_closed(*idle, plain, waiting)
    assert_open(*others)


def test_user_who_is_added_again_at_once_loses_the_old_connections(brokers, sessions):
    user = sessions.user()
    old = sessions.everywhere(user)
    credential = {"name": user.name, "mechanism": 2}
    upsertion = {**credential, "iterations": 4096, "salt": b"salt", "salted_password": b"x" * 64}
    for deletions, upsertions in (([credential], []), ([], [upsertion])):
        response = brokers.nodes[1].call(ALTER_CREDENTIALS, 0, {"deletions": deletions, "upsertions": upsertions})
        assert response["results"][0]["error_code"] == 0
    assert_closed(*old)


def test_password_change_keeps_connections_and_tokens(sessions):
    user = sessions.user()
    kept = [*sessions.everywhere(user), sessions.open(sessions.token(user))]
    for _ in range(2):
        sessions.user(name=user.name)

    # Once a later removal has taken effect, the changes have been checked too.
    witness = sessions.user()
    witnesses = sessions.everywhere(witness)
    sessions.remove(witness)
    assert_closed(*witnesses)
    assert_open(*kept)

    sessions.remove(user)
    assert_closed(*kept)


def test_tokens_end_with_their_expiry_their_owner_and_their_requester(sessions):
    owner, requester, stayer = sessions.user(), sessions.user("user:*=create-tokens"), sessions.user()
    own, revoked = sessions.token(owner), sessions.token(stayer)
    tokens = [own, revoked, sessions.token(requester, owner=stayer)]
    ended = [connection for token in tokens for connection in sessions.everywhere(token)]
    kept = sessions.open(sessions.token(stayer))
    expiring = sessions.token(stayer)
    ended.append(sessions.open(expiring))

    for token, period_ms in ((revoked, -1), (expiring, 1)):
        request = {"hmac": base64.b64decode(token.password), "expiry_time_period_ms": period_ms}
        assert sessions.open(stayer).call(EXPIRE_TOKEN, 1, request)["error_code"] == 0
    sessions.remove(requester)
    last_moment = sessions.open(owner)
    sessions.remove(owner)
    with contextlib.suppress(protocol.Closed):
        assert last_moment.call(CREATE_TOKEN, 1, {"renewers": [], "max_lifetime_ms": -1})["error_code"] != 0

    assert_closed(*ended)
    assert_open(kept)
    with pytest.raises(AuthenticationFailed):
        own.authenticate(sessions.connect(sessions.brokers.nodes[1]))


def test_services_get_no_token_for_the_jobs_of_a_removed_user(brokers, sessions):
    brokers.cli.run("acls", "allow", SERVICES.name, "create-tokens", "user:*")
    owner, proxy = sessions.user(), sessions.user("user:*=create-tokens")
    job = sessions.open(sessions.token(SERVICES, owner=owner))
    sessions.remove(owner)
    assert_closed(job)

    request = {
        "renewers": [],
        "max_lifetime_ms": -1,
        "owner_principal_type": "User",
        "owner_principal_name": owner.name,
    }
    assert sessions.open(SERVICES).call(CREATE_TOKEN, 3, request)["error_code"] == TOKEN_AUTHORIZATION_FAILED
    assert_open(sessions.open(sessions.token(proxy, owner=owner)))
