"""Builds the payloads of RESTORE, and the parts of RDB files, that no current server writes."""

# CRC-64/Jones, reflected.
POLYNOMIAL = 0x95AC9329AC4BC9B5
FOOTER_BYTES = 10
# The longest back-reference of LZF.
LONGEST_COPY = 264


def table_entry(value):
    for _ in range(8):
        value = value >> 1 ^ POLYNOMIAL * (value & 1)
    return value


TABLE = [table_entry(byte) for byte in range(256)]


def with_checksum(data):
    checksum = 0
    for byte in data:
        checksum = TABLE[checksum & 0xFF ^ byte] ^ checksum >> 8
    return data + checksum.to_bytes(8, "little")


def seal(body, version=9):
    """Append the format's version and the checksum."""
    return with_checksum(body + version.to_bytes(2, "little"))


def unseal(payload):
    """Return the body and the version."""
    return payload[:-FOOTER_BYTES], int.from_bytes(payload[-FOOTER_BYTES:][:2], "little")


def length(number):
    return bytes([number]) if number < 64 else b"\x81" + number.to_bytes(8, "big")


def string(data):
    return length(len(data)) + data


def zipmap(fields, unused=0):
    """A small hash of Redis 2.4, with `unused` bytes after each value."""

    def size(data):
        return bytes([len(data)]) if len(data) < 254 else b"\xfe" + len(data).to_bytes(4, "little")

    pairs = (
        size(field) + field + size(value) + bytes([unused]) + value + b"\xff" * unused
        for field, value in fields.items()
    )
    return string(bytes([min(len(fields), 254)]) + b"".join(pairs) + b"\xff")


def listpack(*items, pads=True):
    """Items in their longest encodings. With `pads`, a size of all ones gets a leading zero."""
    body = b""
    for item in items:
        if isinstance(item, int):
            entry = b"\xf4" + item.to_bytes(8, "little", signed=True)
        else:
            entry = b"\xf0" + len(item).to_bytes(4, "little") + item
        size = len(entry)
        count = -(-(size + (pads and size > 127)).bit_length() // 7)
        groups = [size >> 7 * at & 0x7F for at in reversed(range(count))]
        body += entry + bytes([groups[0], *(0x80 | group for group in groups[1:])])
    header = (len(body) + 7).to_bytes(4, "little") + len(items).to_bytes(2, "little")
    return string(header + body + b"\xff")


def first_stream_format(count):
    """A stream with the entries 2-0, 4-0 and 6-0 that claims to have `count`, without its groups."""
    entries = (item for distance in (0, 2, 4) for item in (2, distance, 0, b"v", 4))
    base = string((2 << 64).to_bytes(16, "big"))
    return length(1) + base + listpack(3, 0, 1, b"f", 0, *entries) + bytes([count, 6, 0])


def compressed(start, size):
    """An LZF string of at most `size` bytes: `start`, and then copies of its last byte."""
    copies = (size - len(start)) // LONGEST_COPY
    data = b"".join(bytes([0, byte]) for byte in start) + b"\xe0\xff\0" * copies
    return b"\xc3" + length(len(data)) + length(len(start) + copies * LONGEST_COPY) + data
