"""Scripted HTTP responses, and the records that they become."""

import re
from dataclasses import dataclass

from .._convert import Data
from .._message import UNSET, Output, to_value
from ..http import Request
from ..idempotency import Position

_BODY_BYTES_MAX = 256 << 10


class Response:
    """An HTTP response for `TestDriver.respond`. `json` replaces `body`, and sets its type."""

    def __init__(
        self,
        status: int = 200,
        body: Data | None = None,
        *,
        json: object = UNSET,
        content_type: str | None = None,
    ) -> None:
        self.status = status
        self.body = to_value(body, json) or b""
        self.content_type = content_type or (None if json is UNSET else "application/json")

    @property
    def is_retried(self) -> bool:
        """Whether the broker would send the request again."""
        return self.status // 100 not in (2, 4) or self.status in (408, 425, 429)


@dataclass(frozen=True)
class Pending:
    """A request that awaits its response."""

    request: Request
    source: Position
    key: bytes | None
    index: int
    """Among the requests of its source record."""
    number: int
    """Among all requests."""

    def reply(self, response: Response) -> Output | None:
        """The record for the request's `reply_to`; None if it has none, or was rejected."""
        if self.request.reply_to is None or response.status // 100 != 2:
            return None
        headers = {
            "http-status": str(response.status),
            "idempotency-key": f"{self.number:032x}",
            "http-request-method": self.request.method,
            "http-request-url": re.split("[?#]", self.request.url)[0],
            "http-request-index": str(self.index),
            "http-source-topic": self.source.topic,
            "http-source-partition": str(self.source.partition),
            "http-source-offset": str(self.source.offset),
        }
        if response.content_type is not None:
            headers["content-type"] = response.content_type
        if len(response.body) > _BODY_BYTES_MAX:
            headers["http-cut"] = "true"
        body = response.body[:_BODY_BYTES_MAX]
        return Output(body, topic=self.request.reply_to, key=self.key, headers=headers)
