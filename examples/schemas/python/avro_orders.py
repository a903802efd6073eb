"""A consumer that converts orders from Avro in Confluent's framing to JSON."""

import json
from io import BytesIO
from pathlib import Path

import fastavro
from logmill import Consumer, Done, InvalidRecord, Message, Output, Verdict

from framing import read_schema_id

# ANCHOR: avro
# The schemas by their ID in the registry. A module can read files only while it is imported.
SCHEMAS = {
    int(path.stem): fastavro.parse_schema(json.loads(path.read_text()))
    for path in (Path(__file__).parent / "avro_schemas").glob("*.avsc")
}
READER_SCHEMA = SCHEMAS[2]


class AvroOrders(Consumer):
    def handle(self, message: Message) -> Verdict:
        value = BytesIO(message.value_bytes)
        schema_id = read_schema_id(value)
        if schema_id not in SCHEMAS:
            # The record may be valid, so this is an ordinary failed attempt.
            raise LookupError(f"add avro_schemas/{schema_id}.avsc to the module")
        try:
            order = fastavro.schemaless_reader(value, SCHEMAS[schema_id], READER_SCHEMA)
        except Exception as error:  # fastavro has no common class for its errors.
            raise InvalidRecord(f"invalid Avro: {error!r}") from error
        return Done(Output(json=order, key=message.key))
        # ANCHOR_END: avro
