"""The AMQP gateway, a Qpid Proton client, and a client that sends any frames."""

import contextlib
import socket
import struct
import urllib.parse

import pytest
from proton import (
    UNDESCRIBED,
    Array,
    Data,
    Delivery,
    Described,
    Message,
    ProtonException,
    Terminus,
    symbol,
    uint,
    ulong,
)
from proton.reactor import Filter, ReceiverOption
from proton.utils import BlockingConnection, LinkDetached

from system.harness.deployment import unique
from system.harness.process import TIMEOUT_S
from system.harness.services import ServicesProcess
from system.harness.web import authority

OPEN, BEGIN, ATTACH, FLOW, TRANSFER, DISPOSITION, DETACH, END, CLOSE = range(0x10, 0x19)
ACCEPTED, REJECTED, RELEASED, SOURCE, TARGET = 0x24, 0x25, 0x26, 0x28, 0x29
AMQP_HEADER, SASL_HEADER = b"AMQP\0\1\0\0", b"AMQP\3\1\0\0"


class AmqpGateway(ServicesProcess):
    """The gateway, with the interface of `RabbitMq`."""

    def __init__(self, broker, *flags):
        super().__init__(broker, ["amqp"], *flags)
        self.url = f"amqp://guest:guest@{authority(self.urls['amqp'])}"

    def queue(self, kind="quorum"):
        """Returns the address of a topic that does not exist yet."""
        return f"/queues/{unique(kind)}"


def start_at(offset):
    name = symbol("rabbitmq:stream-offset-spec")
    return Filter({name: Described(name, offset)})


@contextlib.contextmanager
def detached(condition):
    """Expects that the server refuses or detaches a link."""
    with pytest.raises(LinkDetached) as caught:
        yield
    assert caught.value.condition == f"amqp:{condition}", caught.value


class TemporaryQueue(ReceiverOption):
    """What RabbitMQ requires of a dynamic source."""

    def apply(self, receiver):
        receiver.source.expiry_policy = Terminus.EXPIRE_WITH_LINK
        receiver.source.capabilities.put_object(Array(UNDESCRIBED, Data.SYMBOL, symbol("temporary-queue")))


class Client(BlockingConnection):
    def __init__(self, url, **options):
        super().__init__(url, timeout=TIMEOUT_S, **options)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with contextlib.suppress(ProtonException):
            self.close()

    def on_transport_closed(self, event):
        # Proton ignores this during `close`, which would then wait for a killed server until the timeout.
        self.disconnected = event.transport.condition or "unknown"

    def sender(self, address, *options):
        return self.create_sender(address, name=unique("sender"), options=list(options))

    def receiver(self, address, *options, credit=0):
        """Without `credit`, each `receive` asks for one message."""
        return self.create_receiver(address, credit, name=unique("receiver"), options=list(options))

    def temporary_queue(self):
        """Returns the receiver that has created a temporary queue, and the queue's address."""
        receiver = self.create_receiver(None, 0, dynamic=True, name=unique("temporary"), options=TemporaryQueue())
        return receiver, receiver.link.remote_source.address

    def fail(self, receiver):
        """Settles the oldest received message as `modified` with `delivery-failed`."""
        receiver.fetcher.unsettled[0].local.failed = True
        receiver.settle(Delivery.MODIFIED)

    def try_send(self, address, *messages):
        """Pipelines messages or bodies, and returns the error condition of each, or None."""
        sender = self.sender(address)
        deliveries = [sender.link.send(it if isinstance(it, Message) else Message(it)) for it in messages]
        self.wait(lambda: all(it.settled for it in reversed(deliveries)))
        sender.close()
        return [None if it.remote_state == Delivery.ACCEPTED else it.remote.condition.name for it in deliveries]

    def send(self, address, *messages):
        assert self.try_send(address, *messages) == [None] * len(messages)

    def drain(self, receiver, credit=100):
        """Returns the messages that are available now, and leaves them unsettled."""
        receiver.drain(credit)
        self.wait(lambda: not receiver.credit)
        receiver.link.drain_mode = False
        return [receiver.fetcher.pop() for _ in range(receiver.fetcher.has_message)]

    def bodies(self, address, *options):
        with contextlib.closing(self.receiver(address, *options)) as receiver:
            return [body_of(it) for it in self.drain(receiver)]


def body_of(message):
    """Proton returns a binary body as a view of memory that is freed with the message."""
    return bytes(message.body) if isinstance(message.body, memoryview) else message.body


def described(code, *fields):
    return Described(ulong(code), [uint(it) if type(it) is int else it for it in fields])


def encode(code, *fields):
    data = Data()
    data.put_object(described(code, *fields))
    return bytes(data.encode())


def frame(body, channel=0, kind=0):
    return struct.pack(">IBBH", 8 + len(body), 2, kind, channel) + body


def condition_of(error):
    return error.value[0].removeprefix("amqp:")


class RawClient:
    def __init__(self, url, header=AMQP_HEADER, source=None):
        self.socket = socket.create_connection(
            ("127.0.0.1", urllib.parse.urlsplit(url).port), TIMEOUT_S, source and (source, 0)
        )
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        self.socket.sendall(header)
        self.header, self.payload = self.input.read(8), b""

    def close(self):
        self.input.close()
        self.socket.close()

    def send(self, code, *fields, payload=b"", **options):
        self.socket.sendall(frame(encode(code, *fields) + payload, **options))

    def read_frame(self):
        return self.input.read(int.from_bytes(self.input.read(8)[:4], "big") - 8)

    def expect(self, code, skipping=()):
        """Returns the fields of the next performative, and keeps its `payload`."""
        while True:
            if body := self.read_frame():
                data = Data()
                self.payload = body[data.decode(body) :]
                if (found := data.get_object()).descriptor not in skipping:
                    assert found.descriptor == code, found
                    return found.value + [None] * 14

    def begin(self, frame_size=None, idle_ms=None, window=1 << 20):
        self.send(OPEN, "raw", None, frame_size, None, idle_ms)
        self.send(BEGIN, None, 0, window, 1 << 20)
        self.expect(OPEN)
        self.expect(BEGIN)
        return self

    def attach_sender(self, address, handle=0, delivery_count=0):
        self.send(
            ATTACH,
            unique("link"),
            handle,
            False,
            None,
            None,
            None,
            described(TARGET, address),
            None,
            None,
            delivery_count,
        )
        self.expect(ATTACH)
        return self.expect(FLOW)

    def attach_receiver(self, address, credit, window=1 << 20, size=None):
        self.send(ATTACH, unique("link"), 0, True, None, None, described(SOURCE, address), None, None, None, None, size)
        self.send(FLOW, 0, window, 0, 0, 0, None, credit)
        self.expect(ATTACH)
