"""The client for asyncio. Canceling a task cancels its call.

async with await logmill_client.aio.connect() as client:
    producer = await client.producer("greetings")
    await producer.send("hello")
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from datetime import datetime, timedelta
from functools import partial, wraps
from itertools import count
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar
from weakref import WeakKeyDictionary

from . import _calls
from ._arrow import Batcher, warn_if_incomplete, warn_if_uncorrected
from ._calls import Base, Call
from ._native import Handle, Operation, Wakeups
from ._types import Ack, DeadLetter, Job, Record, Start, StateValue

if TYPE_CHECKING:
    import pyarrow
    from typing_extensions import Self

__all__ = ["Client", "Cursor", "Delivery", "Producer", "Subscription", "Worker", "connect"]

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")

# The client yields to the event loop after this many calls. Calls that never have to wait would
# otherwise keep other tasks from running.
_CALLS_PER_TURN = 128


class _Driver:
    """Resumes the tasks of one event loop when their native operations should be polled again."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.wakeups = Wakeups()
        # The future that each waiting task awaits, by the token of its operation.
        self.waiting: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self.wakeups.fileno(), self._wake)

    def _wake(self) -> None:
        for token in self.wakeups.take():
            if (future := self.waiting.get(token)) and not future.done():
                future.set_result(None)


_drivers: WeakKeyDictionary[asyncio.AbstractEventLoop, _Driver] = WeakKeyDictionary()
_tokens = count()
_turns = count()


async def _run(operation: Operation) -> Any:
    """Polls a native operation until it has its result. Canceling the task cancels it."""
    loop = asyncio.get_running_loop()
    driver = _drivers.get(loop) or _drivers.setdefault(loop, _Driver(loop))
    token = next(_tokens) & 0xFFFF_FFFF
    try:
        while (result := operation.poll(driver.wakeups, token)) is driver.wakeups:
            driver.waiting[token] = loop.create_future()
            await driver.waiting[token]
        return result
    finally:
        operation.cancel()
        driver.waiting.pop(token, None)


def _awaitable(call: Callable[P, Call[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Wraps a function of `_calls` as a coroutine that returns the result of its operation."""
    return _opening(call, lambda result: result)


def _opening(
    call: Callable[P, Call[T]], create: Callable[[T], U]
) -> Callable[P, Coroutine[Any, Any, U]]:
    """Wraps a function like `_awaitable`, and passes the result to `create` to build an object."""

    @wraps(call)
    async def run(*args: P.args, **kwargs: P.kwargs) -> U:
        operation, convert = call(*args, **kwargs)
        result = create(convert(await _run(operation)))
        # Yield only after the operation, so that concurrent sends keep their order.
        if next(_turns) % _CALLS_PER_TURN == 0:
            await asyncio.sleep(0)
        return result

    return run


class Delivery:
    """The future outcome of a record that `Producer.enqueue` has accepted."""

    __slots__ = ("_handle",)

    def __init__(self, handle: Handle) -> None:
        self._handle = handle

    async def wait(self) -> Ack:
        """Waits until the record is durable."""
        return _calls.to_ack(await _run(self._handle.next()))


class Producer(Base):
    """Sends records to one topic. Tasks may share it. Records keep the order of the calls."""

    send = _awaitable(_calls.send)
    enqueue = _opening(_calls.enqueue, Delivery)

    async def flush(self) -> None:
        """Waits for the outcome of all enqueued records, and raises the first failure that no
        delivery has raised.
        """
        await _run(self._handle.call('"flush"'))


class Cursor(Base, Generic[T]):
    """An asynchronous iterator that reads from the broker. One task at a time may use it."""

    def __init__(self, handle: Handle, convert: Callable[[Any], T]) -> None:
        super().__init__(handle)
        self._convert = convert
        self._ready: deque[T] = deque()
        self._turns = count(1)

    def __aiter__(self) -> "Self":
        return self

    async def __anext__(self) -> T:
        item = await self.next()
        if item is None:
            raise StopAsyncIteration
        return item

    async def next(self) -> T | None:
        """Waits for the next item, and returns None at the end. Canceling this loses no item."""
        if next(self._turns) % _CALLS_PER_TURN == 0:
            await asyncio.sleep(0)
        ready = self._ready
        while not ready:
            items = await _run(self._handle.next())
            if items is None:
                return None
            ready += map(self._convert, items)
        return ready.popleft()

    async def close(self) -> None:
        """Ends the iteration, even in another task. A group member commits and leaves."""
        self._ready = deque()
        await _run(self._handle.call('"close"'))

    async def __aenter__(self) -> "Self":
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


class Subscription(Cursor[Record]):
    """A cursor over the records of a topic. The records of one partition are in order."""

    def __init__(self, handle: Handle) -> None:
        super().__init__(handle, _calls.to_record)

    commit = _awaitable(_calls.commit)
    omitted = _awaitable(_calls.omitted)


class Worker:
    """Handles the records of a queue, each in a task."""

    def __init__(self, client: Handle, request: str) -> None:
        self._start = partial(client.call, request)
        self._running: list[Handle] = []
        self._is_stopped = False

    async def run(self, handler: Callable[[Job], Awaitable[object]]) -> None:
        """Calls `handler` for each record, until `stop`.

        Returning acknowledges the record, unless the result is a `Retry` or a `Reject`. An
        exception is a failed attempt.

        This method ends once the running handlers have returned and their results are durable.
        Canceling it cancels the handlers, and returns their records to the queue.
        """
        worker: Handle = self._start().wait()
        self._running.append(worker)
        if self._is_stopped:
            self.stop()

        tasks: set[asyncio.Task[object]] = set()
        try:
            while job := await _run(worker.next()):
                task = asyncio.create_task(_handle(handler, _calls.to_job(job)))
                tasks.add(task)
                task.add_done_callback(tasks.discard)
                task.add_done_callback(partial(_settle, job["handle"]))
        finally:
            self._running.remove(worker)
            worker.call('"stop"').wait()
            for task in tasks:
                task.cancel()
            while job := await _run(worker.next()):
                _calls.release(job["handle"])

    def stop(self) -> None:
        """Makes `run` end."""
        self._is_stopped = True
        for worker in self._running:
            worker.call('"stop"').wait()


async def _handle(handler: Callable[[Job], Awaitable[object]], job: Job) -> object:
    """Awaits the handler in a coroutine, so that any exception of the call ends up in its task."""
    return await handler(job)


def _settle(job: Handle, task: asyncio.Task[object]) -> None:
    """Settles a job with the outcome of its handler's task, or releases it if that was canceled."""
    if task.cancelled():
        _calls.release(job)
    else:
        _calls.settle(job, task.exception() or task.result())


def _state_cursor(handle: Handle) -> Cursor[StateValue]:
    return Cursor(handle, _calls.to_state_value)


def _dead_letter_cursor(handle: Handle) -> Cursor[DeadLetter]:
    return Cursor(handle, _calls.to_dead_letter)


class Client(Base):
    """A connection to a broker, which reconnects when needed. A forked process needs its own. Each
    method may raise `logmill_client.Error`.
    """

    create_topic = _awaitable(_calls.create_topic)
    topic = _awaitable(_calls.topic)
    create_queue = _awaitable(_calls.create_queue)
    producer = _opening(_calls.producer, Producer)
    subscribe = _opening(_calls.subscribe, Subscription)
    state = _awaitable(_calls.state)
    scan_state = _opening(_calls.scan_state, _state_cursor)
    upload = _awaitable(_calls.upload)
    deploy = _awaitable(_calls.deploy)
    dead_letters = _opening(_calls.dead_letters, _dead_letter_cursor)
    redrive = _awaitable(_calls.redrive)
    purge = _awaitable(_calls.purge)
    erase = _awaitable(_calls.erase)
    preview_erasure = _awaitable(_calls.preview_erasure)
    erasure = _awaitable(_calls.erasure)
    replay = _awaitable(_calls.replay)
    wait_for_replay = _awaitable(_calls.wait_for_replay)
    confirm_repair = _awaitable(_calls.confirm_repair)
    cancel_replay = _awaitable(_calls.cancel_replay)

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
        return Worker(self._handle, _calls.worker_request(queue, concurrency, lease, name))

    async def read_arrow(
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
    ) -> "AsyncIterator[pyarrow.RecordBatch]":
        """Reads existing records in Arrow batches, like `logmill_client.Client.read_arrow`."""
        batcher = Batcher(text, batch_rows)
        async with await self.subscribe(
            topic,
            partition=partition,
            start=start,
            end=end,
            until_end=True,
            corrected=corrected,
            where=where,
        ) as records:
            if not corrected:
                warn_if_uncorrected(await self.topic(topic))
            async for record in records:
                if batcher.add(record):
                    yield batcher.take()[0]
            warn_if_incomplete(await records.omitted())
        for batch in batcher.take():
            yield batch

    async def close(self) -> None:
        """Flushes the client's producers, leaves its consumer groups, and disconnects."""
        await _run(self._handle.call('"close"'))

    async def __aenter__(self) -> "Self":
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


connect = _opening(_calls.connect, Client)
