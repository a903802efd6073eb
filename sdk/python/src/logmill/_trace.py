"""Formats an exception for the module's log and as the text of a failed attempt.

No absolute path appears in the result. A frame is the *author's* if it is in the module's own code,
rather than in a dependency or the standard library. The SDK's frames are omitted.
"""

import inspect
import linecache
import os
import traceback
from dataclasses import dataclass
from itertools import groupby, islice
from types import TracebackType

from ._convert import printable

BRIEF_BYTES_MAX = 1024
"""The most bytes of a failed attempt's text that the broker keeps."""
# The limits on an exception's message in a brief trace, and on the line of one frame.
_MESSAGE_BYTES_MAX = 400
_LINE_BYTES_MAX = 200
# A call may log 64 KiB, so a complete trace is bounded too.
_COMPLETE_MESSAGE_BYTES_MAX = 8 << 10
_COMPLETE_BYTES_MAX = 48 << 10
_CAUSES_MAX = 16
# The most notes of an exception, and the most members of an exception group, that are read.
_ITEMS_MAX = 100

_SDK = os.path.dirname(__file__) + os.sep
_STDLIB = os.path.dirname(traceback.__file__) + os.sep


@dataclass(frozen=True)
class Frame:
    """One frame of a stack trace. Only the author's frames have their `source` line."""

    file: str
    line: int
    function: str
    source: str
    is_authors: bool

    def is_part_of(self, caller: "Frame") -> bool:
        """Returns whether this frame is a lambda or comprehension on its caller's line, so that
        showing it would repeat that line.
        """
        is_same_line = self.file == caller.file and self.line == caller.line
        return self.function.startswith("<") and is_same_line

    def __str__(self) -> str:
        text = f'  File "{self.file}", line {self.line}, in {self.function}'
        return f"{text}: {self.source}" if self.source else text


class Trace:
    """An exception and its causes, with their frames. If the exception has none of the author's
    frames, the definition of `handler` stands in for them. Paths are shown relative to `root`.
    """

    def __init__(self, error: BaseException, handler: object = None, root: str = os.curdir) -> None:
        self._root = root
        self._errors = [(each, self._frames(each)) for each in chain(error)]
        frames = self._errors[0][1]
        if not any(frame.is_authors for frame in frames):
            code = getattr(inspect.unwrap(handler) if callable(handler) else None, "__code__", None)
            if code and (frame := self._frame(code.co_filename, code.co_firstlineno, code.co_name)):
                frames.insert(0, frame)

    @property
    def frames(self) -> list[Frame]:
        """The frames of the exception itself, without those of its causes. The innermost
        is last.
        """
        return self._errors[0][1]

    def complete(self) -> str:
        """Formats the exception and then each cause, with their notes and frames, for the log."""
        lines = []
        for index, (error, frames) in enumerate(self._errors):
            heading = _heading(error, frames, _COMPLETE_MESSAGE_BYTES_MAX)
            lines.append(f"Caused by {heading}" if index else heading)
            notes = _items(error, "__notes__")
            lines += [f"  Note: {_one_line(note)}" for note in notes if isinstance(note, str)]
            lines += _fit(_stack(frames), _COMPLETE_BYTES_MAX // len(self._errors))
        return _shorten("\n".join(lines), _COMPLETE_BYTES_MAX + _COMPLETE_MESSAGE_BYTES_MAX)

    def brief(self) -> str:
        """Formats the exception, its outermost and innermost frames, and its root cause
        in 1 KiB.
        """
        heading = _heading(*self._errors[0], _MESSAGE_BYTES_MAX)
        causes = [
            f"Caused by {_heading(error, frames, _LINE_BYTES_MAX // 2)}"
            for error, frames in self._errors[1:][-1:]
        ]
        room = BRIEF_BYTES_MAX - _size([heading, *causes])
        lines = [heading, *_fit(_stack(self.frames), room), *causes]
        return _shorten("\n".join(lines), BRIEF_BYTES_MAX)

    def with_location(self, message: str) -> str:
        """Formats a message on one line that ends with the location of the exception."""
        return _shorten(_one_line(message), _MESSAGE_BYTES_MAX) + _location(self.frames)

    def _frames(self, error: BaseException) -> list[Frame]:
        frames = (
            self._frame(frame.f_code.co_filename, line or 0, frame.f_code.co_name)
            for frame, line in traceback.walk_tb(error.__traceback__)
        )
        found: list[Frame] = []
        for frame in filter(None, frames):
            if not (found and frame.is_part_of(found[-1])):
                found.append(frame)
        if isinstance(error, SyntaxError) and error.filename and error.lineno:
            found += filter(None, [self._frame(error.filename, error.lineno, "<module>")])
        return found

    def _frame(self, path: str, line: int, function: str) -> Frame | None:
        """Describes a frame without an absolute path. Returns None for the SDK and
        generated code.
        """
        if path.startswith((_SDK, "<")):
            return None
        _, packages, inside = path.rpartition(f"site-packages{os.sep}")
        if packages:
            return Frame(f"<site-packages>/{_slashes(inside)}", line, function, "", False)
        if path.startswith(_STDLIB):
            return Frame(f"<stdlib>/{_slashes(path[len(_STDLIB) :])}", line, function, "", False)
        source = linecache.getline(path, line).strip()
        if os.path.isabs(path):
            inside = path.removeprefix(os.path.abspath(self._root) + os.sep)
            path = os.path.basename(path) if inside == path else inside
        return Frame(_slashes(path), line, function, source, True)


def here(error: BaseException) -> str:
    """Returns the complete trace that an exception would have if the caller raised it."""
    stack = None
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        stack = TracebackType(stack, frame, frame.f_lasti, line)
    return Trace(error.with_traceback(stack)).complete()


def chain(error: BaseException) -> list[BaseException]:
    """Lists an exception and its causes. The members of an exception group count as causes."""
    found = [error]
    for each in found:
        context = None if each.__suppress_context__ else each.__context__
        direct = context if each.__cause__ is None else each.__cause__
        for cause in [*_items(each, "exceptions"), direct]:
            is_new = all(cause is not seen for seen in found)
            if isinstance(cause, BaseException) and is_new and len(found) <= _CAUSES_MAX:
                found.append(cause)
    return found


def _items(error: BaseException, name: str) -> list[object]:
    """Returns the items of an exception's optional attribute, or none if reading it fails. A
    class's own `__getattr__` may raise anything.
    """
    try:
        return list(islice(getattr(error, name), _ITEMS_MAX))
    except Exception:
        return []


def _heading(error: BaseException, frames: list[Frame], message_bytes_max: int) -> str:
    """Formats an exception's type and message, and the location of the author's innermost frame."""
    try:
        message = str(error.msg) if isinstance(error, SyntaxError) else str(error)
    except BaseException:
        message = "<str() failed>"
    if isinstance(error, ImportError) and error.path:
        message = message.replace(f" ({error.path})", "")
    text = type(error).__name__ + (f": {_one_line(message)}" if message else "")
    return _shorten(text, message_bytes_max) + _location(frames)


def _location(frames: list[Frame]) -> str:
    """Formats the author's innermost frame as ` (FILE:LINE)`. Returns no text if there is none."""
    own = [frame for frame in frames if frame.is_authors]
    return f" ({printable(own[-1].file)}:{own[-1].line})" if own else ""


def _stack(frames: list[Frame]) -> list[str]:
    lines = []
    for frame, run in groupby(frames):
        lines.append(_shorten(str(frame), _LINE_BYTES_MAX))
        if repeats := len(list(run)) - 1:
            lines.append(f"  [Previous line repeated {repeats} more times]")
    return lines


def _fit(lines: list[str], room: int) -> list[str]:
    """Omits lines from the middle until the rest has at most `room` bytes."""
    if _size(lines) <= room:
        return lines
    room -= _size([f"  [{len(lines)} lines omitted]"])
    # Keeps `lines[:start]` and `lines[end:]`, and takes further lines from both ends in turn.
    start = 0
    end = len(lines)
    while True:
        takes_inner = len(lines) - end <= start
        room -= _size([lines[end - 1 if takes_inner else start]])
        if room < 0:
            return [*lines[:start], f"  [{end - start} lines omitted]", *lines[end:]]
        if takes_inner:
            end -= 1
        else:
            start += 1


def _size(lines: list[str]) -> int:
    return sum(len(line.encode()) + 1 for line in lines)


def _shorten(text: str, bytes_max: int) -> str:
    data = printable(text[: bytes_max + 1]).encode()
    if len(data) <= bytes_max:
        return data.decode()
    return data[: bytes_max - 3].decode(errors="ignore") + "..."


def _one_line(text: str) -> str:
    return " ".join(line.strip() for line in text.splitlines() if line.strip())


def _slashes(path: str) -> str:
    return path.replace(os.sep, "/")
