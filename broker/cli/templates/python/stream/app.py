"""A stream module: a consumer with state per key, timers, windows and joins.

The broker reads each record's event time as `logmill.toml` specifies. A window closes once a
record is more than `grace` past its end; a record that arrives after that is dead-lettered.
"""

from datetime import timedelta

from logmill import Done, Message, Output, StreamModule, Timer, Tumbling, Verdict

CLICKS = Tumbling("clicks", int, size=timedelta(minutes=1), reduce=lambda a, b: a + b)


class Counter(StreamModule):
    """Counts the records of each key per minute."""

    def handle(self, message: Message) -> Verdict:
        return CLICKS.add(1)  # Done, or the dead letter "late".

    def on_timer(self, timer: Timer) -> Verdict:
        window = CLICKS.close(timer)
        return Done(Output(str(window.value), key=timer.key))
