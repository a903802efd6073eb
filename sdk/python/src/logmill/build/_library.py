"""A WebAssembly shared library that configures the interpreter.

componentize-py has no options for that, but it links all libraries that it finds, and their
constructors run before the interpreter starts. This one:

- sets `PYTHONHASHSEED=0`. Otherwise each build would have its own hash seed, and iterate over a set
  of strings in another order.
- keeps a few freed blocks of each small size for reuse. CPython for WASI is built without its own
  allocator, so it would pass each object to dlmalloc, which splits and merges blocks every time.
  The blocks stay allocated in dlmalloc, whose `calloc` and `realloc` therefore need no wrapper.

`tests/upstream/README.md` in the repository has a reproduction, and the steps for an upgrade.
"""

from . import _wasm
from ._wasm import sized, vector

# A block of dlmalloc is a multiple of 16 bytes. That includes the 4 before its address, which have
# its size and, in the lowest bits, flags. Check this for each new version of componentize-py.
_HEADER_BYTES = 4
# The size of the largest block that is kept for reuse, with its header.
_BLOCK_BYTES_MAX = 512
# The most blocks that are kept of each size, so at most 528 KiB in total.
_BLOCKS_MAX = 64

# The library's data has a list head for each size, then a `PyMemAllocatorEx`, and then the text for
# `putenv`. A block in a list has the address of the next, and the number of blocks that follow it.
_ALLOCATOR_AT = _BLOCK_BYTES_MAX // 4 + 4
_SETTING_AT = _ALLOCATOR_AT + 20
_DATA = bytes(_SETTING_AT) + b"PYTHONHASHSEED=0\0"
_PYMEM_DOMAIN_MEM = 1
_PYMEM_DOMAIN_OBJ = 2

# The functions that the library imports, with their numbers of parameters and results, all i32.
_IMPORTS = {
    "putenv": (1, 1),
    "malloc": (1, 1),
    "free": (1, 0),
    "PyMem_GetAllocator": (2, 0),
    "PyMem_SetAllocator": (2, 0),
}

# The library's functions, as WebAssembly instructions for `_assemble`. Operands come first. A
# number stands for `i32.const`, a variable for `local.get`, `=VARIABLE` for `local.set`, and the
# name of an import for `call`.
_MALLOC = f"""
    size {_BLOCK_BYTES_MAX - _HEADER_BYTES} le_u if
        size {_HEADER_BYTES + 15} add -16 and 2 shr_u memory_base add =list
        list load =block
        block if
            list block load store
            block return
        end
    end
    size malloc
"""
_FREE = f"""
    block eqz if return end
    block {-_HEADER_BYTES} add load -16 and =size
    size {_BLOCK_BYTES_MAX} le_u if
        size 2 shr_u memory_base add =list
        list load =next
        next if next 4 add load 1 add =count end
        count {_BLOCKS_MAX - 1} le_u if
            block next store
            block 4 add count store
            list block store
            return
        end
    end
    block free
"""
_INITIALIZE = f"""
    memory_base {_SETTING_AT} add putenv drop
    memory_base {_ALLOCATOR_AT} add =allocator
    {_PYMEM_DOMAIN_OBJ} allocator PyMem_GetAllocator
    allocator 4 add table_base store
    allocator 16 add table_base 1 add store
    {_PYMEM_DOMAIN_OBJ} allocator PyMem_SetAllocator
    {_PYMEM_DOMAIN_MEM} allocator PyMem_SetAllocator
"""

_I32 = b"\x7f"
_INSTRUCTIONS = {
    "if": b"\x04\x40",
    "end": b"\x0b",
    "return": b"\x0f",
    "drop": b"\x1a",
    "memory_base": b"\x23\0",
    "table_base": b"\x23\x01",
    "load": b"\x28\x02\0",
    "store": b"\x36\x02\0",
    "eqz": b"\x45",
    "le_u": b"\x4d",
    "add": b"\x6a",
    "and": b"\x71",
    "shr_u": b"\x76",
    **{name: bytes([0x10, index]) for index, name in enumerate(_IMPORTS)},
}


def library() -> bytes:
    """Assembles the shared library, in the format of WebAssembly's dynamic linking convention."""
    # Each function has its own type, with the same index.
    types = [*_IMPORTS.values(), (2, 1), (2, 0), (0, 0)]
    malloc, free, initialize = (bytes([len(_IMPORTS) + index]) for index in range(3))
    imports = {
        "memory": b"\x02\0\0",
        "__indirect_function_table": b"\x01\x70\0\0",
        "__memory_base": b"\x03\x7f\0",
        "__table_base": b"\x03\x7f\0",
        **{name: bytes([0, index]) for index, name in enumerate(_IMPORTS)},
    }
    # The size of the data, the logarithm of its alignment, and the same for the table.
    memory_info = b"\x01" + sized(_number(len(_DATA)) + bytes([2, 2, 0]))
    needed = b"\x02" + sized(vector(sized(b"libc.so"), sized(b"libpython3.14.so")))
    sections = {
        _wasm.TYPE_SECTION: [
            b"\x60" + sized(_I32 * taken) + sized(_I32 * returned) for taken, returned in types
        ],
        _wasm.IMPORT_SECTION: [
            sized(b"env") + sized(name.encode()) + kind for name, kind in imports.items()
        ],
        _wasm.FUNCTION_SECTION: [malloc, free, initialize],
        _wasm.EXPORT_SECTION: [sized(b"_initialize") + b"\0" + initialize],
        _wasm.ELEMENT_SECTION: [b"\0" + _assemble("table_base") + vector(malloc, free)],
        _wasm.CODE_SECTION: [
            _function(_MALLOC, ["context", "size"], ["list", "block"]),
            _function(_FREE, ["context", "block"], ["size", "list", "next", "count"]),
            _function(_INITIALIZE, [], ["allocator"]),
        ],
        _wasm.DATA_SECTION: [b"\0" + _assemble("memory_base") + sized(_DATA)],
    }
    encoded = (bytes([id]) + sized(vector(*items)) for id, items in sections.items())
    dylink = b"\0" + sized(sized(b"dylink.0") + memory_info + needed)
    return b"".join([b"\0asm\x01\0\0\0", dylink, *encoded])


def _function(code: str, parameters: list[str], locals: list[str]) -> bytes:
    return sized(vector(bytes([len(locals)]) + _I32) + _assemble(code, *parameters, *locals))


def _assemble(code: str, *variables: str) -> bytes:
    """Encodes the words of `code` as instructions. `variables` names the locals, in order."""
    known = dict(_INSTRUCTIONS)
    for index, name in enumerate(variables):
        known |= {name: bytes([0x20, index]), f"={name}": bytes([0x21, index])}
    words = [*code.split(), "end"]
    return b"".join(known.get(word) or b"\x41" + _number(int(word)) for word in words)


def _number(number: int) -> bytes:
    """Encodes a number as signed LEB128, which for a positive number is also valid as unsigned."""
    if -64 <= number < 64:
        return bytes([number & 0x7F])
    return bytes([number & 0x7F | 0x80]) + _number(number >> 7)
