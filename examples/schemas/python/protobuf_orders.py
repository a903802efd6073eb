"""A consumer that converts orders from Protobuf in Confluent's framing to JSON."""

from io import BytesIO

from google.protobuf.message import DecodeError
from logmill import Consumer, Done, InvalidRecord, Message, Output, Verdict

from framing import read_message_indexes, read_schema_id
from order_pb2 import Order

# ANCHOR: protobuf
ORDER_INDEXES = [0]  # Order is the first message in order.proto.


class ProtobufOrders(Consumer):
    def handle(self, message: Message) -> Verdict:
        value = BytesIO(message.value_bytes)
        read_schema_id(value)  # Protobuf is decoded without the writer's schema.
        indexes = read_message_indexes(value)
        if indexes != ORDER_INDEXES:
            raise InvalidRecord(f"not an Order: its message indexes are {indexes}")
        try:
            order = Order.FromString(value.read())
        except (DecodeError, UnicodeDecodeError) as error:
            raise InvalidRecord(f"invalid Protobuf: {error}") from error
        return Done(Output(json={"id": order.id, "cents": order.cents}, key=message.key))
        # ANCHOR_END: protobuf
