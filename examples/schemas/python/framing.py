"""Reads the prefix that the serializers of Confluent's Schema Registry put before each value."""

from io import BytesIO

from logmill import InvalidRecord

# ANCHOR: schema-id
MAGIC_BYTE = 0


def read_schema_id(value: BytesIO) -> int:
    """Reads the magic byte and the schema ID from the start of a value."""
    prefix = value.read(5)
    if len(prefix) < 5 or prefix[0] != MAGIC_BYTE:
        raise InvalidRecord("the value does not begin with a zero byte and a schema ID")
    return int.from_bytes(prefix[1:], "big")
    # ANCHOR_END: schema-id


# ANCHOR: indexes
def read_message_indexes(value: BytesIO) -> list[int]:
    """Reads the position of a Protobuf message's type in its .proto file."""
    count = read_varint(value)
    if count == 0:
        return [0]  # The short form for the first type in the file.
    return [read_varint(value) for _ in range(count)]


def read_varint(value: BytesIO) -> int:
    """Reads a variable-length integer of up to 32 bits, in zigzag encoding."""
    number = 0
    for shift in range(0, 32, 7):
        byte = value.read(1)
        if not byte:
            break
        number |= (byte[0] & 0x7F) << shift
        if byte[0] < 0x80:
            return (number >> 1) ^ -(number & 1)
    raise InvalidRecord("the message indexes are incomplete")
    # ANCHOR_END: indexes
