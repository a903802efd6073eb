"""The client with blocking calls. They release the GIL, and Ctrl-C interrupts them."""

from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from . import _calls
from ._arrow import Batcher, warn_if_incomplete, warn_if_uncorrected
from ._calls import Base, Call
from ._native import Handle
from ._types import Ack, DeadLetter, Job, Record, Start, StateValue
from ._waiting import wait

if TYPE_CHECKING:
    import pyarrow
    from typing_extensions import Self

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")


def _blocking(call: Callable[P, Call[T]]) -> Callable[P, T]:
    """Wraps a function of `_calls` so that it waits for its operation and returns the result."""

    @wraps(call)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        operation, convert = call(*args, **kwargs)
        return convert(wait(operation))

    return run


def _opening(call: Callable[P, Call[T]], create: Callable[[T], U]) -> Callable[P, U]:
    """Wraps a function like `_blocking`, and passes the result to `create` to build an object."""

    @wraps(call)
    def run(*args: P.args, **kwargs: P.kwargs) -> U:
        operation, convert = call(*args, **kwargs)
        return create(convert(wait(operation)))

    return run


class Delivery:
    """The future outcome of a record that `Producer.enqueue` has accepted."""

    __slots__ = ("_handle",)

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    def wait(self, timeout: float | None = None) -> Ack:
        """Waits until the record is durable. Raises `TimeoutError` after `timeout` seconds."""
        return _calls.to_ack(wait(self._handle.next(), timeout))


class Producer(Base):
    """Sends records to one topic. Threads may share it."""

    send = _blocking(_calls.send)
    enqueue = _opening(_calls.enqueue, Delivery)

    def flush(self, timeout: float | None = None) -> None:
        """Waits for the outcome of all enqueued records, and raises the first failure that no
        delivery has raised. Raises `TimeoutError` after `timeout` seconds.
        """
        wait(self._handle.call('"flush"'), timeout)


class Cursor(Base, Generic[T]):
    """An iterator that reads from the broker. One thread at a time may use it."""

    def __init__(self, handle: Handle, convert: Callable[[Any], T]) -> None:
        super().__init__(handle)
        self._convert = convert
        self._ready: deque[T] = deque()

    def __iter__(self) -> "Self":
        return self

    def __next__(self) -> T:
        item = self._ready.popleft() if self._ready else self.next()
        if item is None:
            raise StopIteration
        return item

    def next(self, timeout: float | None = None) -> T | None:
        """Waits for the next item, and returns None at the end.

        Raises `TimeoutError` after `timeout` seconds, which loses no item.
        """
        ready = self._ready
        while not ready:
            items = wait(self._handle.next(), timeout)
            if items is None:
                return None
            ready += map(self._convert, items)
        return ready.popleft()

    def close(self) -> None:
        """Ends the iteration, even in another thread. A group member commits and leaves."""
        self._ready = deque()
        wait(self._handle.call('"close"'))

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class Subscription(Cursor[Record]):
    """A cursor over the records of a topic. The records of one partition are in order."""

    def __init__(self, handle: Handle) -> None:
        super().__init__(handle, _calls.to_record)

    commit = _blocking(_calls.commit)
    omitted = _blocking(_calls.omitted)


class Worker:
    """Handles the records of a queue, each in a thread."""

    def __init__(self, client: Handle, concurrency: int, request: str) -> None:
        self._start = partial(client.call, request)
        self._concurrency = concurrency
        self._running: list[Handle] = []
        self._is_stopped = False

    def run(self, handler: Callable[[Job], object]) -> None:
        """Calls `handler` for each record, until `stop` or Ctrl-C.

        Returning acknowledges the record, unless the result is a `Retry` or a `Reject`. An
        exception is a failed attempt.

        This method ends once the running handlers have returned and their results are durable.
        """
        worker: Handle = wait(self._start())
        self._running.append(worker)
        if self._is_stopped:
            self.stop()

        threads = ThreadPoolExecutor(self._concurrency, "logmill-worker")
        try:
            while job := wait(worker.next()):
                threads.submit(_handle, handler, job)
        finally:
            # A job that is not submitted yet is released when it is dropped.
            job = None
            self._running.remove(worker)
            wait(worker.call('"stop"'))
            while job := wait(worker.next()):
                _calls.release(job["handle"])
            threads.shutdown()

    def stop(self) -> None:
        """Makes `run` end. Call it from a handler, another thread or a signal handler."""
        self._is_stopped = True
        for worker in self._running.copy():
            wait(worker.call('"stop"'))


def _handle(handler: Callable[[Job], object], job: dict[str, Any]) -> None:
    """Calls the handler for a job, and settles the job with its result or exception."""
    try:
        result = handler(_calls.to_job(job))
    except BaseException as error:
        result = error
    _calls.settle(job["handle"], result)


def _state_cursor(handle: Handle) -> Cursor[StateValue]:
    return Cursor(handle, _calls.to_state_value)


def _dead_letter_cursor(handle: Handle) -> Cursor[DeadLetter]:
    return Cursor(handle, _calls.to_dead_letter)


class Client(Base):
    """A connection to a broker, which reconnects when needed. Threads may share it, but a forked
    process needs its own. Each method may raise `Error`.
    """

    create_topic = _blocking(_calls.create_topic)
    topic = _blocking(_calls.topic)
    create_queue = _blocking(_calls.create_queue)
    producer = _opening(_calls.producer, Producer)
    subscribe = _opening(_calls.subscribe, Subscription)
    state = _blocking(_calls.state)
    scan_state = _opening(_calls.scan_state, _state_cursor)
    upload = _blocking(_calls.upload)
    deploy = _blocking(_calls.deploy)
    dead_letters = _opening(_calls.dead_letters, _dead_letter_cursor)
    redrive = _blocking(_calls.redrive)
    purge = _blocking(_calls.purge)
    erase = _blocking(_calls.erase)
    preview_erasure = _blocking(_calls.preview_erasure)
    erasure = _blocking(_calls.erasure)
    replay = _blocking(_calls.replay)
    wait_for_replay = _blocking(_calls.wait_for_replay)
    confirm_repair = _blocking(_calls.confirm_repair)
    cancel_replay = _blocking(_calls.cancel_replay)

    def worker(
        self,
        queue: str,
        *,
        concurrency: int = 1,
        lease: timedelta | None = None,
        name: str | None = None,
    ) -> Worker:
        """Creates a worker for a queue, which handles `concurrency` records at a time.

        If the process exits, its records are redelivered after `lease` (30 s by default).
        `logmill queue pending` shows the worker's `name`.
        """
        return Worker(
            self._handle, concurrency, _calls.worker_request(queue, concurrency, lease, name)
        )

    def read_arrow(
        self,
        topic: str,
        *,
        partition: int | None = None,
        start: Start = "earliest",
        end: int | datetime | None = None,
        where: str | None = None,
        corrected: bool = False,
        text: bool = False,
        batch_rows: int = 65_536,
    ) -> "pyarrow.RecordBatchReader":
        """Reads the existing records of a range, as `subscribe` selects them, in Arrow batches of
        up to `batch_rows` rows and about 32 MiB.

        The columns are `partition`, `offset`, `key`, `value`, `headers`, `create_time` and
        `append_time`. With `text`, keys and values are strings, and invalid UTF-8 is an error.
        Without `corrected`, it warns if repairs have corrected the topic.
        """
        batcher = Batcher(text, batch_rows)
        records = self.subscribe(
            topic,
            partition=partition,
            start=start,
            end=end,
            until_end=True,
            corrected=corrected,
            where=where,
        )
        if not corrected:
            warn_if_uncorrected(self.topic(topic))

        def batches() -> "Iterator[pyarrow.RecordBatch]":
            with records:
                for record in records:
                    if batcher.add(record):
                        yield from batcher.take()
                warn_if_incomplete(records.omitted())
            yield from batcher.take()

        from pyarrow import RecordBatchReader

        return RecordBatchReader.from_batches(batcher.schema, batches())

    def close(self) -> None:
        """Flushes the client's producers, leaves its consumer groups, and disconnects."""
        wait(self._handle.call('"close"'))

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


connect = _opening(_calls.connect, Client)
