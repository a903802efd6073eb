"""Collects records in Arrow batches, for `read_arrow`."""

import warnings
from typing import TYPE_CHECKING

from ._types import Omitted, Record, Topic

if TYPE_CHECKING:
    import pyarrow

# A batch is full once its keys, values and headers have this many bytes. That is far below the 2
# GiB that a binary column can hold.
_BATCH_BYTES = 32 << 20


def warn_if_incomplete(omitted: Omitted) -> None:
    if omitted.removed or omitted.unevaluated:
        warnings.warn(f"the batches lack records: {omitted}", RuntimeWarning, stacklevel=3)


def warn_if_uncorrected(topic: Topic) -> None:
    if topic.corrections:
        text = (
            f"{topic.name} has {topic.corrections} corrections, and is read as it was written; "
            "pass corrected=True to apply them"
        )
        warnings.warn(text, RuntimeWarning, stacklevel=3)


class Batcher:
    """Collects records until they fill an Arrow batch. With `text`, keys and values are strings."""

    def __init__(self, text: bool, rows_max: int) -> None:
        try:
            import pyarrow as pa
        except ImportError:
            raise ImportError(
                'Arrow batches need pyarrow; install "logmill-client[arrow]"'
            ) from None
        if rows_max < 1:
            raise ValueError(f"batch_rows must be at least 1, got {rows_max}")

        data = pa.string() if text else pa.binary()
        time = pa.timestamp("ms", "UTC")
        header = pa.struct([("name", pa.string()), ("value", pa.binary())])
        self.schema = pa.schema(
            {
                "partition": pa.int32(),
                "offset": pa.int64(),
                "key": data,
                "value": data,
                "headers": pa.list_(header),
                "create_time": time,
                "append_time": time,
            }
        )
        self._rows_max = rows_max
        self._records: list[Record] = []
        self._bytes = 0

    def add(self, record: Record) -> bool:
        """Adds a record to the batch, and returns whether the batch is now full."""
        self._records.append(record)
        self._bytes += len(record.value or b"") + len(record.key or b"")
        if record.headers:
            self._bytes += sum(len(name) + len(value) for name, value in record.headers)
        return len(self._records) >= self._rows_max or self._bytes >= _BATCH_BYTES

    def take(self) -> "list[pyarrow.RecordBatch]":
        """Removes the collected records, and returns a list of their one batch, or of none."""
        import pyarrow as pa

        records = self._records
        self._records = []
        self._bytes = 0
        if not records:
            return []

        _topics, *columns = zip(*records, strict=True)
        arrays = [pa.array(*each) for each in zip(columns, self.schema.types, strict=True)]
        return [pa.record_batch(arrays, schema=self.schema)]
