"""The entry point of the component: exports the classes in app.py and seeds `random` before each call.

Python seeds `random` once per instance. Every instance would then repeat the same numbers, and a replay would get other
numbers than the first run. `os.urandom` returns the broker's bytes for the current call.
"""

import functools
import os
import random

import app


def seeded(method):
    @functools.wraps(method)
    def call(*args):
        random.seed(os.urandom(32))
        return method(*args)

    return call


EXPORTS = {
    "Consumer": ["init", "handle"],
    "Timers": ["on_timer"],
    "Router": ["init", "route"],
    "Filter": ["init", "matches"],
}

for name, methods in EXPORTS.items():
    if export := getattr(app, name, None):
        globals()[name] = export
        for method in methods:
            setattr(export, method, seeded(getattr(export, method)))
