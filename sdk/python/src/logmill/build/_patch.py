"""Fixes a memory leak in the runtime that componentize-py links into each component.

To pass `bytes` to the host, as an argument or a result, the runtime's `wit_dylib_pop_list` makes a
copy that it never frees. This module wraps that function in one that has the copy freed at the end
of the call, as the bindings do for all other lists.
"""

from collections.abc import Iterator

from . import BuildError

COMPONENTIZE_PY = "0.25.1"
"""The version that has the leak. In one without it, the wrapper would free each copy twice."""

_POP_LIST = b"wit_dylib_pop_list"
_DEALLOC_BYTES = b"wit_dylib_dealloc_bytes"
_PREAMBLE_BYTES = 8
# The IDs of a component's section, and of those of a core module.
_CORE_MODULE = 1
_IMPORTS, _FUNCTIONS, _EXPORTS, _CODE = 2, 3, 7, 10
# The kinds of imports and exports.
_FUNCTION, _TABLE, _MEMORY = 0, 1, 2


def free_passed_bytes(component: bytes) -> bytes:
    """Returns the component with the wrapper."""
    sections = list(_sections(component))
    for position, (id, content) in enumerate(sections):
        if id == _CORE_MODULE and (module := _wrap_pop_list(content)):
            sections[position] = (id, module)
            return _assemble(component, sections)
    raise BuildError(f"the component lacks the runtime of componentize-py {COMPONENTIZE_PY}")


def _wrap_pop_list(module: bytes) -> bytes | None:
    """Appends the wrapper, and exports it instead. Returns None for any module but the runtime."""
    sections = list(_sections(module))
    contents = dict(sections)
    reader = _Reader(contents.get(_EXPORTS, b"\0"))
    exports = {reader.sized(): (reader.number(), reader.number()) for _ in reader.items()}
    if _POP_LIST not in exports:
        return None
    _, pop_list = exports[_POP_LIST]
    _, dealloc_bytes = exports[_DEALLOC_BYTES]
    imported = _count_imported_functions(contents[_IMPORTS])
    reader = _Reader(contents[_FUNCTIONS])
    types = [reader.number() for _ in reader.items()]
    exports[_POP_LIST] = (_FUNCTION, imported + len(types))
    reader = _Reader(contents[_CODE])
    bodies = [reader.sized() for _ in reader.items()]
    changed = {
        _FUNCTIONS: vector(*map(_leb128, [*types, types[pop_list - imported]])),
        _EXPORTS: vector(
            *(sized(name) + bytes([kind]) + _leb128(at) for name, (kind, at) in exports.items())
        ),
        _CODE: vector(*map(sized, [*bodies, _wrapper(pop_list, dealloc_bytes)])),
    }
    return _assemble(module, [(id, changed.get(id, content)) for id, content in sections])


def _wrapper(pop_list: int, dealloc_bytes: int) -> bytes:
    """The body of `(call, type, copy) -> length`. `*copy` is null unless the list is `bytes`."""
    load_copy = b"\x20\x02\x28\x02\0"
    return b"".join(
        [
            # One local: the length.
            b"\x01\x01\x7f",
            # length = pop_list(call, type, copy)
            b"\x20\0\x20\x01\x20\x02\x10" + _leb128(pop_list) + b"\x21\x03",
            # if *copy:
            load_copy + b"\x04\x40",
            #     dealloc_bytes(call, *copy, length, alignment=1, defer=True)
            b"\x20\0" + load_copy + b"\x20\x03\x41\x01\x41\x01\x10" + _leb128(dealloc_bytes),
            # return length
            b"\x0b\x20\x03\x0b",
        ]
    )


def _count_imported_functions(imports: bytes) -> int:
    reader = _Reader(imports)
    count = 0
    for _ in reader.items():
        reader.sized()  # The module.
        reader.sized()  # The name.
        kind = reader.number()
        count += kind == _FUNCTION
        if kind == _TABLE:
            reader.number()  # The type of its elements.
        first = reader.number()
        if kind != _FUNCTION:
            reader.number()  # The minimum size, or whether a global is mutable.
        if kind in (_TABLE, _MEMORY) and first & 1:
            reader.number()  # The maximum size.
    return count


class _Reader:
    """Reads the values of WebAssembly's binary format."""

    def __init__(self, data: bytes, at: int = 0) -> None:
        self._data = data
        self.at = at

    def number(self) -> int:
        byte = self._data[self.at]
        self.at += 1
        return byte if byte < 0x80 else byte & 0x7F | self.number() << 7

    def sized(self) -> bytes:
        size = self.number()
        self.at += size
        return self._data[self.at - size : self.at]

    def items(self) -> range:
        return range(self.number())


def _sections(binary: bytes) -> Iterator[tuple[int, bytes]]:
    reader = _Reader(binary, _PREAMBLE_BYTES)
    while reader.at < len(binary):
        yield reader.number(), reader.sized()


def _assemble(original: bytes, sections: list[tuple[int, bytes]]) -> bytes:
    encoded = (bytes([id]) + sized(content) for id, content in sections)
    return b"".join([original[:_PREAMBLE_BYTES], *encoded])


def _leb128(number: int) -> bytes:
    if number < 0x80:
        return bytes([number])
    return bytes([number & 0x7F | 0x80]) + _leb128(number >> 7)


def sized(data: bytes) -> bytes:
    """Encodes a name, a section's content or a function's body."""
    return _leb128(len(data)) + data


def vector(*items: bytes) -> bytes:
    """Encodes a list of encoded items."""
    return _leb128(len(items)) + b"".join(items)
