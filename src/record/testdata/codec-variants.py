#!/usr/bin/env python3
"""Writes the compressed parts of codec-variants.txt: one record `k`=`v`, compressed in every valid and many
invalid variants of each codec. Needs xxhash.

  codec-variants.py                 prints `codec | variant | bytes`
"""

import struct
import zlib

import xxhash

RECORD = bytes.fromhex("10000000026b027600")
HALVES = RECORD[:4], RECORD[4:]


def word(value, order="<"):
    return struct.pack(order + "I", value)


def skippable(data):
    return word(0x184D2A53) + word(len(data)) + data


# lz4 frames

END = word(0)


def stored(data, check=False):
    return word(len(data) | 1 << 31) + data + (word(xxhash.xxh32_intdigest(data)) if check else b"")


def literals(data):
    """A compressed block that is all literals."""
    return word(len(data) + 1) + bytes([len(data) << 4]) + data


def lz4(flags=0x60, size=0x40, more=b"", blocks=None, end=END, check_xor=0, magic=0x184D2204):
    descriptor = bytes([flags, size]) + more
    check = (xxhash.xxh32_intdigest(descriptor) >> 8 & 0xFF) ^ check_xor
    return word(magic) + descriptor + bytes([check]) + (stored(RECORD) if blocks is None else blocks) + end


CONTENT = xxhash.xxh32_intdigest(RECORD)
SIZE = struct.pack("<Q", len(RECORD))
LZ4 = {
    "as Java writes": lz4(),
    "a compressed block": lz4(blocks=literals(RECORD)),
    "two blocks": lz4(blocks=stored(HALVES[0]) + stored(HALVES[1])),
    "linked blocks": lz4(0x40),
    "two linked blocks": lz4(0x40, blocks=literals(HALVES[0]) + literals(HALVES[1])),
    "two frames": lz4(blocks=stored(HALVES[0])) + lz4(blocks=stored(HALVES[1])),
    "an empty frame after": lz4() + lz4(blocks=b""),
    "an empty frame in front": lz4(blocks=b"") + lz4(),
    "a skippable frame in front": skippable(b"12345") + lz4(),
    "a skippable frame after": lz4() + skippable(b"12345"),
    "the legacy frame": word(0x184C2102) + literals(RECORD),
    "block checksums": lz4(0x70, blocks=stored(RECORD, check=True)),
    "a wrong block checksum": lz4(0x70, blocks=stored(RECORD) + word(7)),
    "a content checksum": lz4(0x64, end=END + word(CONTENT)),
    "a wrong content checksum": lz4(0x64, end=END + word(CONTENT ^ 1)),
    "a missing content checksum": lz4(0x64),
    "a content size": lz4(0x68, more=SIZE),
    "a wrong content size": lz4(0x68, more=struct.pack("<Q", 10)),
    "all checksums and the size": lz4(0x7C, more=SIZE, blocks=stored(RECORD, check=True), end=END + word(CONTENT)),
    "a dictionary id": lz4(0x61, more=word(5)),
    "a wrong descriptor checksum": lz4(check_xor=1),
    "version 0": lz4(0x20),
    "version 2": lz4(0xA0),
    "a reserved flag": lz4(0x62),
    "a reserved low bit in the block size": lz4(size=0x41),
    "the reserved high bit in the block size": lz4(size=0xC0),
    "blocks of 256 KiB": lz4(size=0x50),
    "blocks of 1 MiB": lz4(size=0x60),
    "blocks of 4 MiB": lz4(size=0x70),
    "block size 3": lz4(size=0x30),
    "block size 0": lz4(size=0x00),
    "a block longer than the bytes": lz4(blocks=word(100 | 1 << 31) + RECORD),
    "a stored block of nothing in front": lz4(blocks=stored(b"") + stored(RECORD)),
    "a stored block of nothing after": lz4(blocks=stored(RECORD) + stored(b"")),
    "a compressed block of nothing in front": lz4(blocks=literals(b"") + stored(RECORD)),
    "a compressed block of nothing after": lz4(blocks=stored(RECORD) + literals(b"")),
    "bytes after the frame": lz4() + b"\1\2\3\4",
    "zeros after the frame": lz4() + bytes(8),
    "no end mark": lz4(end=b""),
    "half an end mark": lz4(end=b"\0\0"),
    "no bytes": b"",
}  # fmt: skip


# gzip members


def deflated(data):
    packer = zlib.compressobj(wbits=-15)
    return packer.compress(data) + packer.flush()


def gzip(flags=0, more=b"", data=RECORD, crc_xor=0, size=None, method=8, rest=b"\0\0\0\0\0\0", header_check=None):
    header = b"\x1f\x8b" + bytes([method, flags]) + rest + more
    if header_check is not None:
        header += struct.pack("<H", (zlib.crc32(header) ^ header_check) & 0xFFFF)
    return header + deflated(data) + word(zlib.crc32(data) ^ crc_xor) + word(len(data) if size is None else size)


EXTRA = struct.pack("<H", 6) + b"ab\2\0xy"
GZIP = {
    "as Java writes": gzip(),
    "a time, a level and a system": gzip(rest=b"\1\2\3\4\2\3"),
    "marked as text": gzip(1),
    "an extra field": gzip(4, EXTRA),
    "an extra field longer than the bytes": gzip(4, struct.pack("<H", 60_000)),
    "a name": gzip(8, b"name\0"),
    "a comment": gzip(16, b"comment\0"),
    "a header checksum": gzip(2, header_check=0),
    "a wrong header checksum": gzip(2, header_check=1),
    "all fields": gzip(31, EXTRA + b"name\0comment\0", header_check=0),
    "a reserved flag": gzip(32),
    "the highest reserved flag": gzip(128),
    "another method": gzip(method=7),
    "two members": gzip(data=HALVES[0]) + gzip(data=HALVES[1]),
    "an empty member after": gzip() + gzip(data=b""),
    "an empty member in front": gzip(data=b"") + gzip(),
    "bytes after the member": gzip() + b"\1\2\3\4",
    "zeros after the member": gzip() + bytes(8),
    "many bytes after the member": gzip() + b"\1" * 40,
    "a wrong checksum": gzip(crc_xor=1),
    "a wrong size": gzip(size=10),
    "no size": gzip()[:-4],
    "no checksum": gzip()[:-8],
    "half a block": gzip()[:-12],
    "zlib": zlib.compress(RECORD),
    "bare deflate": deflated(RECORD),
    "no bytes": b"",
}


# snappy


def block(data):
    """A bare block that is all literals."""
    return bytes([len(data)]) + (bytes([len(data) - 1 << 2]) + data if data else b"")


def java(*blocks, version=1, compatible=1):
    header = b"\x82SNAPPY\0" + word(version, ">") + word(compatible, ">")
    return header + b"".join(word(len(b), ">") + b for b in blocks)


SNAPPY = {
    "as Java writes": java(block(RECORD)),
    "two blocks": java(*map(block, HALVES)),
    "a bare block, as librdkafka writes": block(RECORD),
    "two bare blocks": block(HALVES[0]) + block(HALVES[1]),
    "version 0": java(block(RECORD), version=0, compatible=0),
    "version 2": java(block(RECORD), version=2),
    "compatible with version 2": java(block(RECORD), version=2, compatible=2),
    "version 1, the other byte order": java(block(RECORD), version=1 << 24, compatible=1 << 24),
    "a second header": java(block(HALVES[0])) + java(block(HALVES[1])),
    "a header after": java(block(RECORD)) + java(),
    "a block of nothing in front": java(block(b""), block(RECORD)),
    "a block of nothing after": java(block(RECORD), block(b"")),
    "a block of no bytes in front": java(b"", block(RECORD)),
    "a block of no bytes after": java(block(RECORD), b""),
    "three bytes after": java(block(RECORD)) + b"\0\0\0",
    "four zeros after": java(block(RECORD)) + bytes(4),
    "bytes after a bare block": block(RECORD) + b"\1\2\3",
    "bytes after a block": java(block(RECORD) + b"\1\2\3"),
    "a block longer than the bytes": java() + word(100, ">") + block(RECORD),
    "a negative length": java() + word(1 << 31, ">") + block(RECORD),
    "a wrong length inside": java(bytes([10]) + block(RECORD)[1:]),
    "half a header": java()[:12],
    "a header and no block": java(),
    "the framing of snappy's own tools": b"\xff\x06\0\0sNaPpY" + b"\1" + (13).to_bytes(3, "little") + bytes(4) + RECORD,
    "no bytes": b"",
}  # fmt: skip


# zstd frames


def raw(data, last=True):
    return (len(data) << 3 | last).to_bytes(3, "little") + data


def zstd(descriptor=0x20, more=bytes([len(RECORD)]), blocks=None, end=b""):
    return word(0xFD2FB528) + bytes([descriptor]) + more + (raw(RECORD) if blocks is None else blocks) + end


def window(log):
    return bytes([log - 10 << 3])


HASH = word(xxhash.xxh64_intdigest(RECORD) & 0xFFFFFFFF)
ZSTD = {
    "the size and one block": zstd(),
    "a window and no size": zstd(0, window(17)),
    "a window and the size": zstd(0x80, window(17) + word(len(RECORD))),
    "a window of 8 MiB": zstd(0, window(23)),
    "a window of 128 MiB": zstd(0, window(27)),
    "a window of 144 MiB": zstd(0, bytes([27 - 10 << 3 | 1])),
    "a window of 256 MiB": zstd(0, window(28)),
    "two blocks": zstd(blocks=raw(HALVES[0], last=False) + raw(HALVES[1])),
    "an empty last block": zstd(blocks=raw(RECORD, last=False) + raw(b"")),
    "an empty first block": zstd(blocks=raw(b"", last=False) + raw(RECORD)),
    "a checksum": zstd(0x24, end=HASH),
    "a wrong checksum": zstd(0x24, end=word(7)),
    "a missing checksum": zstd(0x24),
    "a wrong size": zstd(more=bytes([10])),
    "two frames": zstd(more=bytes([4]), blocks=raw(HALVES[0])) + zstd(more=bytes([5]), blocks=raw(HALVES[1])),
    "two frames without sizes": zstd(0, window(17), raw(HALVES[0])) + zstd(0, window(17), raw(HALVES[1])),
    "an empty frame after": zstd() + zstd(more=b"\0", blocks=raw(b"")),
    "an empty frame in front": zstd(more=b"\0", blocks=raw(b"")) + zstd(),
    "a skippable frame in front": skippable(b"12345") + zstd(),
    "a skippable frame after": zstd() + skippable(b"12345"),
    "a dictionary id": zstd(0x21, b"\5" + bytes([len(RECORD)])),
    "a dictionary id of 0": zstd(0x21, b"\0" + bytes([len(RECORD)])),
    "the reserved bit": zstd(0x28),
    "the unused bit": zstd(0x30),
    "a reserved block type": zstd(blocks=(len(RECORD) << 3 | 7).to_bytes(3, "little") + RECORD),
    "the frame of version 0.7": word(0xFD2FB527) + zstd()[4:],
    "bytes after the frame": zstd() + b"\1\2\3\4",
    "zeros after the frame": zstd() + bytes(8),
    "no last block": zstd(blocks=raw(RECORD, last=False)),
    "half a block": zstd()[:-2],
    "no magic": zstd()[4:],
    "no bytes": b"",
}  # fmt: skip

if __name__ == "__main__":
    for codec, variants in {"gzip": GZIP, "snappy": SNAPPY, "lz4": LZ4, "zstd": ZSTD}.items():
        for name, data in variants.items():
            print(f"{codec} | {name} | {data.hex()}")
