"""The conformance module: runs the commands in each record. `../README.md` specifies them."""

import operator
import random
import time
import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

from logmill import (
    AsOfJoin,
    Calendar,
    Collecting,
    Config,
    DeadLetter,
    Done,
    Drop,
    Due,
    Hopping,
    IntervalJoin,
    InvalidRecord,
    Late,
    ListState,
    MapState,
    Message,
    Output,
    Pair,
    Period,
    Retry,
    Sessions,
    StreamModule,
    Table,
    TimeDomain,
    Timer,
    Tumbling,
    Unmatched,
    ValueState,
    Verdict,
    Window,
    clock,
    http,
    idempotency,
    json,
    keyed,
    log,
    state,
)
from logmill.random import bytes as random_bytes

SECOND = timedelta(seconds=1)
COUNT = ValueState("count", int)
NOTE = ValueState("note", str, ttl=10 * SECOND)
ALARM = ValueState("alarm", str)
SCORES = MapState("scores", int, int)
SEEN = MapState("seen", str, str, ttl=10 * SECOND, domain=TimeDomain.EVENT)
LISTS = {
    "list": ListState("list", str),
    "recent": ListState("recent", str, ttl=10 * SECOND, domain=TimeDomain.EVENT),
}
CALENDAR = ValueState("periods", str)
DAYS = {
    late: Collecting.calendar("all-day", str, period=Period.DAY, zone="Europe/Berlin", late=late)
    for late in Late
}


@dataclass
class Line:
    cents: int


@dataclass
class Order:
    """The value of a record for the command `total`."""

    lines: list[Line]


class Conformance(StreamModule):
    def __init__(self, config: Config) -> None:
        late = config.parse("late", Late, Late.DEAD_LETTER)
        add = operator.add
        size = 10 * SECOND
        chosen = config.parse("seconds", int, 10) * SECOND
        self.config = config
        self.windows: dict[str, Tumbling[int] | Hopping[int] | Sessions[int]] = {
            "tumbling": Tumbling("tumbling", int, size=chosen, reduce=add, late=late),
            "wall": Tumbling("wall", int, size=size, reduce=add, domain=TimeDomain.PROCESSING),
            "hopping": Hopping("hopping", int, size=size, slide=5 * SECOND, reduce=add, late=late),
            "session": Sessions("session", int, gap=size, reduce=add, late=late),
        }
        self.collecting = {
            "all-tumbling": Collecting.tumbling("all-tumbling", str, size=size, late=late),
            "all-hopping": Collecting.hopping(
                "all-hopping", str, size=size, slide=4 * SECOND, late=late
            ),
            "all-session": Collecting.sessions("all-session", str, gap=size, late=late),
            "all-day": DAYS[late],
        }
        join = partial(IntervalJoin, before=2 * SECOND, after=5 * SECOND, emit=emit, late=late)
        self.joins: dict[str, IntervalJoin[str, str] | AsOfJoin[str, str]] = {
            "join": join("join", str, str),
            "outer": join("outer", str, str, unmatched=unmatched),
            "as-of": AsOfJoin("as-of", str, str, emit=emit, unmatched=unmatched, late=late),
        }
        self.calls = 0

    def handle(self, message: Message) -> Verdict:
        self.calls += 1
        header = message.header("commands")
        commands = message.json(list) if header is None else json.decode(header, list)
        return self.run(commands, message)

    def on_timer(self, timer: Timer) -> Verdict:
        if keyed.get("broken") == b"":
            return DeadLetter("broken")
        if timer.owner in self.joins:
            return self.joins[timer.owner].resume(timer)
        if timer.owner in LISTS:
            return LISTS[timer.owner].resume(timer)
        if timer.owner in self.collecting:
            return self.collecting[timer.owner].close(timer, partial(closed, timer))
        if timer.owner == "calendar":
            return closed(timer, calendar().close(timer))
        if ALARM.owns(timer):
            return report(timer.key, ALARM.fired(timer))
        if timer.owner not in self.windows:
            return self.run(json.decode(timer.value), timer)
        return closed(timer, self.windows[timer.owner].close(timer))

    def run(self, commands: list[Any], input: Message | Timer) -> Verdict:
        verdict: Verdict = Done()
        answers = []
        for command in commands:
            result = self.command(command, input)
            if isinstance(result, str):
                answers.append(result)
            elif result is not None:
                verdict &= result
                if not isinstance(verdict, Done):
                    return verdict
        return verdict & report(input.key, "; ".join(answers)) if answers else verdict

    def command(self, command: Any, input: Message | Timer) -> Verdict | str | None:
        match command:
            case ["until", attempt, inner]:
                return self.command(inner, input) if input.attempt < attempt else None
            case ["repeat", count, inner]:
                for _ in range(count):
                    self.command(inner, input)
                return None
            case ["try", inner]:
                try:
                    return self.command(inner, input)
                except BaseException:
                    return "caught"
            case ["is-last"]:
                return str(input.is_last_attempt).lower()
            case ["fetch", *arguments]:
                try:
                    return self.fetch(input.attempt, *arguments)
                except http.CallError as error:
                    return f"failed {or_none(error.status)} {str(error.may_have_arrived).lower()}"
            case ["fetch-or-fail", *arguments]:
                return self.fetch(input.attempt, *arguments)
            case ["fail", text]:
                raise ValueError(text)
            case ["invalid", text]:
                raise InvalidRecord(text)
            case ["total"] if isinstance(input, Message):
                return str(sum(line.cents for line in input.json(Order).lines))
            case ["retry", reason]:
                return Retry(reason)
            case ["retry", reason, ms]:
                return Retry(reason, after=timedelta(milliseconds=ms))
            case ["dead-letter", reason]:
                return DeadLetter(reason)
            case ["drop", reason]:
                return Drop(reason)
            case ["emit", topic, value]:
                return Done(Output(value, topic=topic))
            case ["emit", topic, value, headers]:
                return Done(Output(value, topic=topic, headers=headers))
            case ["emit", topic, value, headers, fields]:
                if "ttl_ms" in fields:
                    fields = dict(fields)
                    fields["ttl"] = timedelta(milliseconds=fields.pop("ttl_ms"))
                return Done(Output(value, topic=topic, headers=headers, **fields))
            case ["pad", "value", size]:
                return Done(Output(bytes(size), topic="out"))
            case ["pad", "name", size]:
                return Done(Output(topic="out", headers={"h" * size: ""}))
            case ["pad", "headers", size]:
                return Done(Output(topic="out", headers=[("h", "")] * size))
            case [name, number] if name in self.windows:
                return self.windows[name].add(number)
            case ["calendar", periods, number]:
                CALENDAR.set(periods)
                return calendar().add(number)
            case ["collect", name, text]:
                return self.collecting[name].add(text)
            case [name, *_] if name.endswith(("echo", "describe", "header", "left", "right")):
                if not isinstance(input, Message):
                    raise ValueError("the command needs a record")
                return self.use_record(command, input)
        answer = self.answer(command)
        if answer is None:
            self.change(command)
        return answer

    def fetch(
        self, attempt: int, name: str, method: str, path: str, body: str, safe: bool | None = None
    ) -> str:
        if body == "ATTEMPT":
            body = str(attempt)
        response = http.fetch(
            name, method, self.url(path), headers={"x-test": name}, body=body, safe=safe
        )
        answer = f"{response.status} {response.text}"
        note = response.header("x-note")
        return answer if note is None else f"{answer} {note}"

    def url(self, path: str) -> str:
        return self.config["url"] + path if path.startswith("/") else path

    def use_record(self, command: Any, message: Message) -> Verdict | str:
        match command:
            case ["echo"]:
                headers = [header for header in message.headers if header[0] != "commands"]
                return Done(Output(message.value, topic="out", key=message.key, headers=headers))
            case ["header", name]:
                return or_none(message.header_text(name))
            case [name, text]:
                owner, _, side = name.rpartition(".")
                join = self.joins[owner or "join"]
                return join.left(message, text) if side == "left" else join.right(message, text)
        times = (message.create_time_ms, message.append_time_ms, message.first_failed_time_ms)
        position = f"{message.topic}/{message.partition}/{message.offset}"
        return " ".join([position, str(message.attempt), *map(or_none, times)])

    def answer(self, command: Any) -> str | None:
        """Runs a command that has an answer. Returns None for any other."""
        match command:
            case ["config", name]:
                return or_none(self.config.get(name))
            case ["now"]:
                return str(clock.now_ms())
            case ["processing-time"]:
                return str(keyed.processing_time_ms())
            case ["event-time"]:
                return str(keyed.event_time_ms())
            case ["watermark"]:
                return str(keyed.watermark_ms())
            case ["claim", key]:
                by = idempotency.claim_key(key).seen
                return "first" if by is None else f"seen {by.topic}/{by.partition}/{by.offset}"
            case ["state.get", key]:
                return or_none(state.get_text(key))
            case ["get", name]:
                return or_none(keyed.get(name))
            case ["scan", prefix, after, limit]:
                page = keyed.scan(prefix, after=after, max=limit)
                return listed(f"{name}={value.decode()}" for name, value in page)
            case ["names", prefix]:
                return listed(entry.name for entry in keyed.entries(prefix))
            case ["table", topic, key]:
                return or_none(Table(topic, str).get(key))
            case ["count.add", number]:
                return str(COUNT.update(lambda count: count + number, default=0))
            case ["count.text"]:
                return ValueState("count", str).get("none")
            case ["note.get"]:
                return or_none(NOTE.get())
            case ["scores.range", start, stop]:
                return listed(f"{key}={value}" for key, value in SCORES.items(start, stop))
            case ["seen.add", key]:
                return str(SEEN.set_if_absent(key, "yes")).lower()
            case ["list.read", name]:
                return summary(LISTS[name])
            case ["list.length", name]:
                return str(len(LISTS[name]))
            case ["random"]:
                return f"{time.time_ns() // 1_000_000} {uuid.uuid4()} {random.random()}"
            case ["calls"]:
                return str(self.calls)
        return None

    def change(self, command: Any) -> None:
        """Runs a command that only has a side effect."""
        match command:
            case ["log", text]:
                log.info(text)
            case ["entropy", count]:
                random_bytes(count)
            case ["state.set", key, value]:
                state.set(key, value)
            case ["state.delete", key]:
                state.delete(key)
            case ["set", name, value]:
                keyed.set(name, value)
            case ["expire", name, value, domain, ms]:
                keyed.set(name, value, Due.expiry(TimeDomain(domain), time_of(domain) + ms))
            case ["timer", name, commands, domain, ms]:
                due = Due.timer(TimeDomain(domain), time_of(domain) + ms)
                keyed.set(name, json.encode(commands), due)
            case ["delete", name]:
                keyed.delete(name)
            case ["count.delete"]:
                COUNT.delete()
            case ["note.set", text]:
                NOTE.set(text)
            case ["alarm.set", text, ms]:
                at = keyed.processing_time() + timedelta(milliseconds=ms)
                ALARM.set(text, Due.timer(TimeDomain.PROCESSING, at))
            case ["scores.set", key, number]:
                SCORES.set(key, number)
            case ["scores.delete", key]:
                SCORES.delete(key)
            case ["list.push", name, text]:
                LISTS[name].push(text)
            case ["list.keep", name, count]:
                LISTS[name].keep_last(count)
            case ["list.clear", name]:
                LISTS[name].clear()
            case ["http", method, path, body, *more]:
                headers = {"x-test": "yes", **dict(*more)}
                http.send(method, self.url(path), headers=headers, body=body)
            case _:
                raise ValueError(f"unknown command {command}")


def emit(pair: Pair[str, str]) -> Output | None:
    text = f"{pair.left}@{pair.left_time_ms} {pair.right}@{pair.right_time_ms}{mark(pair.is_late)}"
    return None if pair.right == "skip" else Output(text, topic="out", key=pair.key)


def unmatched(record: Unmatched[str]) -> Output:
    text = f"{record.left}@{record.left_time_ms} none{mark(record.is_late)}"
    return Output(text, topic="out", key=record.key)


def calendar() -> Calendar[int]:
    period, zone = CALENDAR.get("").split(" ")
    return Calendar("calendar", int, period=Period(period), zone=zone, reduce=operator.add)


def closed(timer: Timer, window: Window[int] | Window[Iterable[str]]) -> Verdict:
    value = window.value if isinstance(window.value, int) else summary(window.value)
    return report(timer.key, f"{window.start_ms}..{window.end_ms} {value}{mark(window.is_late)}")


def summary(values: Iterable[str]) -> str:
    items = list(values)
    return str(len(items)) if len(items) > 100 else listed(items)


def time_of(domain: str) -> int:
    return keyed.event_time_ms() if domain == "event" else keyed.processing_time_ms()


def report(key: bytes | None, text: str) -> Verdict:
    return Done(Output(text, topic="out", key=key))


def or_none(value: object) -> str:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return "none" if value is None else str(value)


def listed(items: Iterable[str]) -> str:
    return f"[{' '.join(items)}]"


def mark(is_late: bool) -> str:
    return " late" if is_late else ""
