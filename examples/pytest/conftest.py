"""A pytest fixture that gives each test its own in-memory broker, inside the test process.

Copy this file next to your tests. It loads $LIBTAILWATER, or else libtailwater.so from the library search path.
"""

import ctypes
import os
from ctypes import POINTER, byref, c_char_p, c_int32, c_int64, c_size_t, c_uint32, c_void_p

import pytest


class Setting(ctypes.Structure):
    _fields_ = [("key", c_char_p), ("value", c_char_p)]


class Bytes(ctypes.Structure):
    _fields_ = [("data", POINTER(ctypes.c_char)), ("len", c_size_t)]

    @classmethod
    def of(cls, data):
        return cls() if data is None else cls(ctypes.create_string_buffer(data), len(data))

    def copy(self):
        return ctypes.string_at(self.data, self.len) if self.data else None


class Record(ctypes.Structure):
    _fields_ = [("offset", c_int64), ("timestamp_ms", c_int64), ("key", Bytes), ("value", Bytes)]


class Records(ctypes.Structure):
    _fields_ = [("records", POINTER(Record)), ("count", c_size_t), ("next_offset", c_int64)]


lib = ctypes.CDLL(os.environ.get("LIBTAILWATER", "libtailwater.so"))
lib.tailwater_start.argtypes = [POINTER(Setting), c_size_t, POINTER(c_void_p)]
lib.tailwater_address.argtypes = lib.tailwater_health.argtypes = lib.tailwater_stop.argtypes = [c_void_p]
lib.tailwater_address.restype = lib.tailwater_last_error.restype = c_char_p
lib.tailwater_produce.argtypes = [c_void_p, c_char_p, c_int32, Bytes, Bytes, POINTER(c_int64)]
lib.tailwater_fetch.argtypes = [c_void_p, c_char_p, c_int32, c_int64, c_uint32, POINTER(POINTER(Records))]
lib.tailwater_records_free.argtypes = [POINTER(Records)]
lib.tailwater_records_free.restype = None


def check(status):
    if status != 0:
        raise RuntimeError(lib.tailwater_last_error().decode())


class Broker:
    """An embedded broker. `address` is the `bootstrap.servers` for any Kafka client."""

    def __init__(self, settings):
        pairs = [Setting(key.encode(), str(value).encode()) for key, value in settings.items()]
        self.handle = c_void_p()
        check(lib.tailwater_start((Setting * len(pairs))(*pairs), len(pairs), byref(self.handle)))
        self.address = lib.tailwater_address(self.handle).decode()

    def check_health(self):
        check(lib.tailwater_health(self.handle))

    def produce(self, topic, value, key=None, partition=0):
        """Appends one record and returns its offset."""
        offset = c_int64()
        check(
            lib.tailwater_produce(self.handle, topic.encode(), partition, Bytes.of(key), Bytes.of(value), byref(offset))
        )
        return offset.value

    def fetch(self, topic, offset=0, partition=0, wait_ms=0):
        """Fetches once, and returns a list of (offset, key, value)."""
        result = POINTER(Records)()
        check(lib.tailwater_fetch(self.handle, topic.encode(), partition, offset, wait_ms, byref(result)))
        try:
            records = result.contents.records[: result.contents.count]
            return [(record.offset, record.key.copy(), record.value.copy()) for record in records]
        finally:
            lib.tailwater_records_free(result)

    def stop(self):
        handle, self.handle = self.handle, None
        check(lib.tailwater_stop(handle))


@pytest.fixture
def broker():
    broker = Broker({"in-memory": "true", "group.initial.rebalance.delay.ms": 0})
    yield broker
    broker.stop()
