"""Reads and writes the parts of WebAssembly's binary format that the builder needs.

A component and a core module both consist of a preamble and a sequence of sections. Each section
has a one-byte ID and a size. Numbers are encoded as LEB128.
"""

from collections.abc import Iterator
from typing import NamedTuple

_PREAMBLE_BYTES = 8

CORE_MODULE_SECTION = 1
"""The ID of a component's section that contains a whole core module."""

# The IDs of a core module's sections.
TYPE_SECTION = 1
IMPORT_SECTION = 2
FUNCTION_SECTION = 3
EXPORT_SECTION = 7
ELEMENT_SECTION = 9
CODE_SECTION = 10
DATA_SECTION = 11

# The kinds of imports and exports.
FUNCTION = 0
_TABLE = 1
_MEMORY = 2


class Export(NamedTuple):
    """An item that a core module exports."""

    kind: int
    position: int
    """The item's index among those of its kind, where the imported ones come first."""


class Reader:
    """Reads values from encoded data, and advances `offset` past them."""

    def __init__(self, data: bytes, offset: int = 0) -> None:
        self._data = data
        self.offset = offset

    def number(self) -> int:
        """Reads an unsigned LEB128 number."""
        byte = self._data[self.offset]
        self.offset += 1
        if byte < 0x80:
            return byte
        return (byte & 0x7F) | (self.number() << 7)

    def sized(self) -> bytes:
        """Reads bytes that are prefixed with their length."""
        size = self.number()
        self.offset += size
        return self._data[self.offset - size : self.offset]

    def items(self) -> range:
        """Reads the length of a list, and returns a range with which to loop over its items."""
        return range(self.number())


def read_sections(binary: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the ID and the content of each section of a component or core module."""
    reader = Reader(binary, _PREAMBLE_BYTES)
    while reader.offset < len(binary):
        yield reader.number(), reader.sized()


def read_exports(sections: dict[int, bytes]) -> dict[bytes, Export]:
    """Returns the exports of a core module by name, given the contents of its sections by ID."""
    reader = Reader(sections.get(EXPORT_SECTION, vector()))
    return {reader.sized(): Export(reader.number(), reader.number()) for _ in reader.items()}


def count_imported_functions(import_section: bytes) -> int:
    """Returns the number of imported functions, which is the index of a module's first own one."""
    reader = Reader(import_section)
    count = 0
    for _ in reader.items():
        reader.sized()  # The module.
        reader.sized()  # The name.
        kind = reader.number()
        if kind == FUNCTION:
            reader.number()  # Its type.
            count += 1
        elif kind in (_TABLE, _MEMORY):
            if kind == _TABLE:
                reader.number()  # The type of its elements.
            has_maximum = reader.number() & 1
            reader.number()  # The minimum size.
            if has_maximum:
                reader.number()
        else:
            reader.number()  # The type of a global.
            reader.number()  # Whether it is mutable.
    return count


def replace_sections(binary: bytes, sections: list[tuple[int, bytes]]) -> bytes:
    """Returns the preamble of `binary`, followed by these sections."""
    encoded = (bytes([id]) + sized(content) for id, content in sections)
    return b"".join([binary[:_PREAMBLE_BYTES], *encoded])


def leb128(number: int) -> bytes:
    """Encodes an unsigned number."""
    if number < 0x80:
        return bytes([number])
    return bytes([number & 0x7F | 0x80]) + leb128(number >> 7)


def sized(data: bytes) -> bytes:
    """Prefixes a name, a section's content or a function's body with its length."""
    return leb128(len(data)) + data


def vector(*items: bytes) -> bytes:
    """Encodes a list of encoded items."""
    return leb128(len(items)) + b"".join(items)
