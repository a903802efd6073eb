"""A stream module: a consumer with state per key and timers. This one counts the records of each key per minute.

The broker reads each record's event time as `logmill.toml` specifies. A timer fires once a record is more than `grace`
past its time.
"""

from wit_world import exports
from wit_world.imports import keyed
from wit_world.imports.keyed import Due, Time
from wit_world.imports.types import Message, Output, Verdict, Verdict_DeadLetter, Verdict_Done

MINUTE = 60_000


class Consumer(exports.Consumer):
    def init(self, config: list[tuple[str, str]]) -> None:
        pass

    def handle(self, message: Message) -> Verdict:
        # The count of a minute is a timer at its last millisecond.
        last = keyed.event_time() // MINUTE * MINUTE + MINUTE - 1
        if last < keyed.watermark():
            return Verdict_DeadLetter("late")
        name = f"clicks/{last + 1:020}"
        count = int(keyed.get(name) or 0) + 1
        keyed.set(name, b"%d" % count, Due(time=Time.EVENT, at=last, call=True))
        return Verdict_Done([])


class Timers(exports.Timers):
    def on_timer(self, timer) -> Verdict:
        return Verdict_Done([Output(topic=None, key=timer.key, value=timer.entry.value, headers=[])])
