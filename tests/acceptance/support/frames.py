"""The framed protocol of src/proto/FORMATS.md, and its form in a transcript."""

import struct
import zlib
from typing import NamedTuple

from recordings import escape

PREFACE = b"\0RKV\1"
HELLO, HELLO_REFUSED, REPLY = 1, 2, 5


class Frame(NamedTuple):
    kind: int
    flags: int
    payload: bytes

    @classmethod
    def read(cls, stream):
        if not (header := stream.read(12)):
            raise ConnectionError("the connection was closed")
        length, _, kind, flags, _ = struct.unpack("<IIBBH", header)
        frame = cls(kind, flags, stream.read(length))
        assert frame.encode() == header + frame.payload
        return frame

    def encode(self):
        checked = struct.pack("<BBH", self.kind, self.flags, 0) + self.payload
        return struct.pack("<II", len(self.payload), zlib.crc32(checked)) + checked

    @classmethod
    def parse(cls, text):
        kind, flags, payload = text.split(" ", 2)
        return cls(
            int(kind), int(flags), payload.encode().decode("unicode_escape").encode("latin1")
        )

    def __str__(self):
        return f"{self.kind} {self.flags} {escape(self.payload)}"
