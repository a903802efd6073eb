"""A module that evaluates each record as a Python expression, so that tests share one build."""

import importlib
import logging
import os
import sys
from pathlib import Path
from typing import Any

import logmill
from logmill import Done, Message, Output, StreamModule, Verdict

RULES = (Path(__file__).parent / "rules.txt").read_text()
ACCESS = [
    os.access(Path(__file__).parent / name, mode)
    for name, mode in [("rules.txt", os.R_OK), ("rules.txt", os.W_OK), ("missing.txt", os.F_OK)]
]
logging.basicConfig(level=logging.DEBUG)
print("printed at import")


class Probe(StreamModule):
    def handle(self, message: Message) -> Verdict:
        if message.value == b"echo":
            return Done(Output(message.value, key=message.key, headers=message.headers))
        result = eval(message.text, {**vars(logmill), **globals(), "use": importlib.import_module})
        return result if isinstance(result, Verdict) else Done(Output(str(result)))


def recurse() -> None:
    recurse()


def leave() -> None:
    sys.exit(3)


def wrap(order: dict[str, Any]) -> None:
    try:
        order["cents"]
    except KeyError as error:
        raise ValueError("invalid order") from error


def caught(call: Any) -> str:
    try:
        return str(call())
    except Exception as error:
        return f"{type(error).__name__}: {error}"
