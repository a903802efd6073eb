"""A WebAssembly shared library that configures the interpreter.

componentize-py has no options for that, but it links all libraries that it finds, and their
constructors run before the interpreter starts. This one:

- sets `PYTHONHASHSEED=0`. Otherwise each build would have its own hash seed, and iterate over a set
  of strings in another order.
- keeps a few freed blocks of each small size for reuse. CPython for WASI is built without its own
  allocator, so it would pass each object to dlmalloc, which splits and merges blocks every time.
  The blocks stay allocated in dlmalloc, whose `calloc` and `realloc` therefore need no wrapper.
"""

from ._patch import sized, vector

# A block of dlmalloc is a multiple of 16 bytes. That includes the 4 before its address, which have
# its size and, in the lowest bits, flags. Check this for each new version of componentize-py.
_HEADER_BYTES = 4
_BLOCK_BYTES_MAX = 512
# For each size, so at most 528 KiB are kept.
_BLOCKS_MAX = 64

# The data has a list head for each size, a `PyMemAllocatorEx`, and the setting. A block in a list
# has the address of the next, and the number of those that follow it.
_ALLOCATOR_AT = _BLOCK_BYTES_MAX // 4 + 4
_SETTING_AT = _ALLOCATOR_AT + 20
_DATA = bytes(_SETTING_AT) + b"PYTHONHASHSEED=0\0"
_PYMEM_DOMAIN_MEM, _PYMEM_DOMAIN_OBJ = 1, 2

# The numbers of parameters and results, which are all i32.
_IMPORTS = {
    "putenv": (1, 1),
    "malloc": (1, 1),
    "free": (1, 0),
    "PyMem_GetAllocator": (2, 0),
    "PyMem_SetAllocator": (2, 0),
}

# The functions are lists of instructions, so operands come first. A number is `i32.const`, a
# variable `local.get`, `=VARIABLE` `local.set`, and an import `call`.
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
        1: [b"\x60" + sized(_I32 * taken) + sized(_I32 * returned) for taken, returned in types],
        2: [sized(b"env") + sized(name.encode()) + kind for name, kind in imports.items()],
        3: [malloc, free, initialize],
        7: [sized(b"_initialize") + b"\0" + initialize],
        9: [b"\0" + _assemble("table_base") + vector(malloc, free)],
        10: [
            _function(_MALLOC, ["context", "size"], ["list", "block"]),
            _function(_FREE, ["context", "block"], ["size", "list", "next", "count"]),
            _function(_INITIALIZE, [], ["allocator"]),
        ],
        11: [b"\0" + _assemble("memory_base") + sized(_DATA)],
    }
    encoded = (bytes([id]) + sized(vector(*items)) for id, items in sections.items())
    dylink = b"\0" + sized(sized(b"dylink.0") + memory_info + needed)
    return b"".join([b"\0asm\x01\0\0\0", dylink, *encoded])


def _function(code: str, parameters: list[str], locals: list[str]) -> bytes:
    return sized(vector(bytes([len(locals)]) + _I32) + _assemble(code, *parameters, *locals))


def _assemble(code: str, *variables: str) -> bytes:
    known = dict(_INSTRUCTIONS)
    for index, name in enumerate(variables):
        known |= {name: bytes([0x20, index]), f"={name}": bytes([0x21, index])}
    words = [*code.split(), "end"]
    return b"".join(known.get(word) or b"\x41" + _number(int(word)) for word in words)


def _number(number: int) -> bytes:
    """Signed LEB128, which for a positive number is also valid as unsigned."""
    if -64 <= number < 64:
        return bytes([number & 0x7F])
    return bytes([number & 0x7F | 0x80]) + _number(number >> 7)
