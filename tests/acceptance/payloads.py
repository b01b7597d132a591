"""Builds the payloads of RESTORE that no server would write."""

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


def seal(body, version=9):
    """Append the format's version and the checksum."""
    payload, checksum = body + version.to_bytes(2, "little"), 0
    for byte in payload:
        checksum = TABLE[checksum & 0xFF ^ byte] ^ checksum >> 8
    return payload + checksum.to_bytes(8, "little")


def unseal(payload):
    """Return the body and the version."""
    return payload[:-FOOTER_BYTES], int.from_bytes(payload[-FOOTER_BYTES:][:2], "little")


def length(number):
    return bytes([number]) if number < 64 else b"\x81" + number.to_bytes(8, "big")


def string(data):
    return length(len(data)) + data


def compressed(start, size):
    """An LZF string of at most `size` bytes: `start`, and then copies of its last byte."""
    copies = (size - len(start)) // LONGEST_COPY
    data = b"".join(bytes([0, byte]) for byte in start) + b"\xe0\xff\0" * copies
    return b"\xc3" + length(len(data)) + length(len(start) + copies * LONGEST_COPY) + data
