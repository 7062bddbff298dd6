"""The stock clients of the gRPC and GraphQL gateways."""

import base64
import contextlib
import json
import ssl
import struct
import subprocess
import sys
from socket import create_connection

import gql
import grpc
import h2.connection
import pytest
from gql.transport.exceptions import TransportQueryError
from gql.transport.requests import RequestsHTTPTransport
from gql.transport.websockets import WebsocketsTransport
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from system import ROOT
from system.harness.installation import GRPCURL
from system.harness.web import authority, request, threaded_client_tls

EXAMPLES, PROTO_DIR = ROOT / "examples/gateways", ROOT / "src/services/gateways/grpc/proto"
CURRENT, LEGACY = "graphql-transport-ws", "graphql-ws"
PRODUCE = "mutation($topic: String!, $records: [RecordInput!]!) { produce(topic: $topic, records: $records) { partition offset } }"
SUBSCRIBE = """subscription($topic: String!, $position: String, $earliest: Boolean = false) {
    records(topic: $topic, position: $position, fromEarliest: $earliest) { position record { value { text } } } }"""

# protoc compiles the published file.
sys.path.append(str(PROTO_DIR))
pb, stubs = grpc.protos_and_services("tailwater/v1/tailwater.proto")


def basic(user):
    return "Basic " + base64.b64encode(user.encode()).decode()


def grpcurl(*words):
    return subprocess.run([GRPCURL / "env/bin/grpcurl", *words], stdout=subprocess.PIPE, text=True, check=True).stdout


@contextlib.contextmanager
def grpc_fails(code, says=""):
    with pytest.raises(grpc.RpcError) as caught:
        yield
    assert caught.value.code().name == code and says in caught.value.details(), caught.value


@contextlib.contextmanager
def graphql_fails(code, says=""):
    with pytest.raises(TransportQueryError) as caught:
        yield caught
    error = caught.value.errors[0]
    assert error["extensions"]["code"] == code and says in error["message"], error


class Grpc:
    """A grpcio channel with a connection of its own."""

    def __init__(self, services, user=None):
        self.address, options = authority(services.urls["grpc"]), [("grpc.use_local_subchannel_pool", 1)]
        if services.ca:
            self.channel = grpc.secure_channel(
                self.address, grpc.ssl_channel_credentials(services.ca.read_bytes()), options
            )
        else:
            self.channel = grpc.insecure_channel(self.address, options)
        services.broker.cleanup.callback(self.channel.close)
        self.methods = {**vars(stubs.RecordsStub(self.channel)), **vars(stubs.TopicsStub(self.channel))}
        self.metadata = user and [("authorization", basic(user))]

    def __call__(self, method, **fields):
        return self.methods[method](getattr(pb, f"{method}Request")(**fields), metadata=self.metadata)

    def produce(self, topic, *values):
        return self("Produce", topic=topic, records=[{"value": value} for value in values]).results

    def produce_stream(self, pairs):
        """Sends a request for each topic and value."""
        return self.methods["ProduceStream"](
            (pb.ProduceRequest(topic=topic, records=[{"value": value}]) for topic, value in pairs),
            metadata=self.metadata,
        )


def framed(message, flag=0):
    return struct.pack(">BI", flag, len(message)) + message


class Http2:
    """A connection that sends any bytes, and never extends its receive window."""

    def __init__(self, address, source="127.0.0.1"):
        self.socket, self.state = (
            create_connection(address.split(":"), source_address=(source, 0)),
            h2.connection.H2Connection(),
        )
        self.state.initiate_connection()
        self.close, self.events = self.socket.close, self.receive()

    def send(self, method, body, headers=(), ends=True):
        stream = self.state.get_next_available_stream_id()
        head = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": "localhost",
            ":path": f"/tailwater.v1.Records/{method}",
            "content-type": "application/grpc",
        }
        self.state.send_headers(stream, list({**head, **dict(headers)}.items()))
        self.state.send_data(stream, body, end_stream=ends)
        return stream

    def receive(self):
        while data := self.socket.recv(1 << 16):
            yield from self.state.receive_data(data)

    def wait(self, matches):
        self.socket.sendall(self.state.data_to_send())
        return next(filter(matches, self.events))

    def fill(self, stream):
        """Sends as much as a stream's window allows."""
        while size := min(self.state.local_flow_control_window(stream), 16 << 10):
            self.state.send_data(stream, bytes(size))

    def header(self, name=b"grpc-status", stream=None):
        return int(
            dict(
                self.wait(
                    lambda event: name in dict(getattr(event, "headers", ())) and stream in (None, event.stream_id)
                ).headers
            )[name]
        )


class Graphql:
    """gql, and plain HTTP and WebSocket for what gql would not send."""

    def __init__(self, services, user=None):
        self.url, self.ca, self.user = services.urls["graphql"] + "/graphql", services.ca, user
        self.websocket_url, self.tls = (
            self.url.replace("http", "ws", 1),
            self.ca and ssl.create_default_context(cafile=self.ca),
        )
        self.credentials = {"Authorization": basic(user)} if user else {}

    def client(self, **options):
        return gql.Client(
            transport=RequestsHTTPTransport(
                self.url, headers=self.credentials, verify=str(self.ca) if self.ca else True
            ),
            **options,
        )

    def websocket_client(self, protocol):
        transport = WebsocketsTransport(
            self.websocket_url,
            subprotocols=protocol and [protocol],
            init_payload=self.credentials,
            ssl=self.tls or False,
            ack_timeout=None,
        )
        return gql.Client(transport=transport, execute_timeout=None)

    def __call__(self, query, **variables):
        return self.client().execute(gql.GraphQLRequest(query, variable_values=variables))

    def produce(self, topic, *texts):
        return self(PRODUCE, topic=topic, records=[{"value": {"text": text}} for text in texts])["produce"]

    def post(self, query, **variables):
        return request("POST", self.url, {"query": query, "variables": variables}, user=self.user, ca=self.ca)

    @contextlib.contextmanager
    def socket(self, protocol=CURRENT, initializes=True, **options):
        tls = self.ca and threaded_client_tls(self.ca)
        with connect(
            self.websocket_url, subprotocols=[protocol], ssl=tls, max_size=None, close_timeout=0.1, **options
        ) as connection:
            socket = GraphqlSocket(connection)
            if initializes:
                socket.initialize(self.credentials)
            yield socket


class GraphqlSocket:
    def __init__(self, connection):
        self.connection = connection

    def send(self, kind, **fields):
        self.connection.send(json.dumps({"type": kind, **fields}))

    def receive(self):
        return json.loads(self.connection.recv())

    def initialize(self, payload):
        self.send("connection_init", payload=payload)
        assert self.receive() == {"type": "connection_ack"}

    def subscribe(self, operation_id="1", **variables):
        self.send("subscribe", id=operation_id, payload={"query": SUBSCRIBE, "variables": variables})

    def event(self):
        message = self.receive()
        assert message["type"] == "next", message
        return message["payload"]["data"]["records"]

    def error_code(self):
        message = self.receive()
        assert message["type"] == "error", message
        return message["payload"][0]["extensions"]["code"]

    def close_code(self):
        """Skips all messages."""
        with pytest.raises(ConnectionClosed) as caught:
            while True:
                self.receive()
        return caught.value.rcvd and caught.value.rcvd.code


def metric(services, service, name, user=None):
    lines = request("GET", f"{services.urls[service]}/metrics", user=user, ca=services.ca).body.decode().splitlines()
    return float(dict(line.rsplit(" ", 1) for line in lines)[f"tailwater_{service}_{name}"])
