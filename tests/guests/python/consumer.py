"""A Python consumer that runs the command in each record's value.

Build it with an absolute path to the WIT package:

    componentize-py -d "$PWD/wit" -w consumer-module componentize consumer -p tests/guests/python -o consumer.wasm
"""

import json
import sys

from wit_world import exports
from wit_world.imports import clock, log
from wit_world.imports.log import Level
from wit_world.imports.types import Output, Verdict_DeadLetter, Verdict_Done, Verdict_Drop


class Consumer(exports.Consumer):
    def init(self, config):
        pass

    def handle(self, message):
        try:
            instruction = json.loads(message.value or b"null")
        except ValueError as error:
            return Verdict_DeadLetter(f"not JSON: {error}")
        match instruction.get("do"):
            case None:
                return Verdict_Drop("no instruction")
            case "echo":
                log.write(Level.INFO, f"echo at {clock.now()}")
                return Verdict_Done([Output(None, message.key, message.value, message.headers)])
            case "raise":
                raise RuntimeError("scripted")
            case "print":
                print("to stdout")
                print("to stderr", file=sys.stderr)
                return Verdict_Done([])
            case other:
                return Verdict_DeadLetter(f"unknown: {other}")
