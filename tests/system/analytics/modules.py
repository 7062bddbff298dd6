"""A WebAssembly transform that needs no toolchain, and that compiles in no time."""

import base64

I32, VOID, END = b"\x7f", b"\x40", b"\x0b"
LOOP, BRANCH, BRANCH_IF, CALL, DROP = b"\x03", b"\x0c", b"\x0d", b"\x10", b"\x1a"
LOCAL_GET, LOCAL_SET, LOCAL_TEE, SUBTRACT = b"\x20", b"\x21", b"\x22", b"\x6b"
IMPORTS = {"read_batch_header": 10, "read_next_record": 5, "write_record": 2}
PAYLOAD_ADDRESS, PAYLOAD_BYTES_MAX = 64, 60_000


def integer(value):
    """Encodes a number that is not negative in LEB128, so that it can also be read as signed."""
    return bytes([value]) if value < 64 else bytes([value & 0x7F | 0x80]) + integer(value >> 7)


def sized(content):
    return integer(len(content)) + content


def vector(items):
    return integer(len(items)) + b"".join(items)


def constants(*values):
    return b"".join(b"\x41" + integer(value) for value in values)


def copying_module(spins=1):
    """Returns a module in Base64 that counts down from `spins` for each record, and then copies it. With 0 it hangs."""
    code = [
        LOOP + VOID,
        constants(*[0] * 10) + CALL + b"\0" + DROP,
        constants(spins) + LOCAL_SET + b"\0",
        LOOP + VOID + LOCAL_GET + b"\0" + constants(1) + SUBTRACT + LOCAL_TEE + b"\0",
        (BRANCH_IF if spins else BRANCH) + b"\0" + END,
        constants(PAYLOAD_ADDRESS, 0, 0, 0, PAYLOAD_ADDRESS, PAYLOAD_BYTES_MAX) + CALL + b"\1" + CALL + b"\2" + DROP,
        BRANCH + b"\0" + END,
    ]
    types = [b"\x60" + vector([I32] * count) + vector([I32]) for count in IMPORTS.values()] + [b"\x60\0\0"]
    imports = [
        sized(b"redpanda_transform") + sized(name.encode()) + b"\0" + integer(index)
        for index, name in enumerate(IMPORTS)
    ]
    start, one_page, one_local = integer(len(IMPORTS)), b"\0\1", vector([b"\1" + I32])
    sections = {
        1: types,
        2: imports,
        3: [start],
        5: [one_page],
        7: [sized(b"_start") + b"\0" + start, sized(b"memory") + b"\2\0"],
        10: [sized(one_local + b"".join(code) + END)],
    }
    body = b"".join(bytes([number]) + sized(vector(items)) for number, items in sections.items())
    return base64.b64encode(b"\0asm\1\0\0\0" + body).decode()
