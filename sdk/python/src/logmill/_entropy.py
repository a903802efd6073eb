"""Makes the standard library's random numbers and UUIDs depend only on the current call of the
module, so that a repeated attempt gets the same ones.
"""

import os
import random
import tempfile
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

_seed = random.Random.seed
_tempfile: Any = tempfile
_uuid: Any = uuid
# The initial values of the variables in which `uuid` remembers earlier results, to keep its results
# ascending. Those of Python 3.14 are added if they are missing.
_UUID_HISTORY = {
    "_node": None,
    "_last_timestamp": None,
    "_last_timestamp_v6": None,
    "_last_timestamp_v7": None,
    "_last_counter_v7": 0,
}
vars(uuid).update(_UUID_HISTORY | vars(uuid))


def redirect(urandom: Callable[[int], bytes]) -> ExitStack:
    """Makes `urandom` the source of all entropy in the standard library. Closing the returned stack
    undoes this.
    """

    def seed(self: random.Random, a: int | None = None, version: int = 2) -> None:
        _seed(self, int.from_bytes(urandom(32), "big") if a is None else a, version)

    undo = ExitStack()
    for owner, name, value in [
        (os, "urandom", urandom),
        (random, "_urandom", urandom),
        (random.Random, "seed", seed),
        # Without a way to find a MAC address, `uuid1` uses a random node.
        (uuid, "_GETTERS", []),
    ]:
        undo.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)
    return undo


def forget() -> None:
    """Resets what `uuid` and `tempfile` remember of earlier calls. Call it between any two calls of
    the module.
    """
    if (
        _uuid._node is not None
        or _uuid._last_timestamp is not None
        or _uuid._last_timestamp_v6 is not None
        or _uuid._last_timestamp_v7 is not None
    ):
        vars(uuid).update(_UUID_HISTORY)
    # `tempfile` has a generator of its own, which it creates at its first use.
    if _tempfile._name_sequence is not None:
        _tempfile._name_sequence = None
