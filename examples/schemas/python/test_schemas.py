from io import BytesIO

import pytest
from logmill import Consumer, Done, Message, Router, Verdict
from logmill.testing import Failure, TestDriver

from avro_orders import AvroOrders
from check_orders import CheckOrders
from framing import read_message_indexes
from protobuf_orders import ProtobufOrders

# These values were written by the AvroSerializer and ProtobufSerializer of confluent-kafka 2.16.2.
AVRO_V1 = bytes.fromhex("00 00000001 066f2d31c413")
AVRO_V2 = bytes.fromhex("00 00000002 066f2d32d80406555344")
PROTOBUF_ORDER = bytes.fromhex("00 00000003 00 0a036f2d3310de07")
PROTOBUF_REFUND = bytes.fromhex("00 00000003 0202 0a036f2d33")


def send(module: type[Consumer | Router], value: bytes | None) -> Verdict | Failure:
    return TestDriver(module, on=["in"]).send("in", Message(value))


@pytest.mark.parametrize(
    ("module", "value", "order"),
    [
        (AvroOrders, AVRO_V1, {"id": "o-1", "cents": 1250, "currency": "EUR"}),
        (AvroOrders, AVRO_V2, {"id": "o-2", "cents": 300, "currency": "USD"}),
        (ProtobufOrders, PROTOBUF_ORDER, {"id": "o-3", "cents": 990}),
    ],
)
def test_an_order_is_decoded(module: type[Consumer], value: bytes, order: object) -> None:
    result = send(module, value)
    assert isinstance(result, Done)
    assert [output.json() for output in result.outputs] == [order]


@pytest.mark.parametrize(
    ("module", "value", "cause"),
    [
        (AvroOrders, None, "the record has no value"),
        (AvroOrders, b'{"id": "o-1"}', "the value does not begin with a zero byte"),
        (AvroOrders, AVRO_V1[:4], "the value does not begin with a zero byte"),
        (AvroOrders, AVRO_V1[:7], "invalid Avro"),
        (ProtobufOrders, PROTOBUF_ORDER[:5], "the message indexes are incomplete"),
        (ProtobufOrders, PROTOBUF_ORDER[:9], "invalid Protobuf"),
        (ProtobufOrders, PROTOBUF_REFUND, "not an Order: its message indexes are [1]"),
    ],
)
def test_a_malformed_value_is_an_invalid_record(
    module: type[Consumer], value: bytes | None, cause: str
) -> None:
    result = send(module, value)
    assert isinstance(result, Failure)
    assert result.reason == "invalid-record"
    assert result.detail.startswith(cause)


def test_an_unknown_schema_is_a_failed_attempt() -> None:
    result = send(AvroOrders, bytes.fromhex("00 00000109") + AVRO_V1[5:])
    assert isinstance(result, Failure)
    assert result.reason == "error"
    assert "avro_schemas/265.avsc" in result.detail


def test_the_indexes_of_a_nested_type_are_read() -> None:
    assert read_message_indexes(BytesIO(bytes.fromhex("04 02 8001"))) == [1, 64]


def test_the_router_accepts_a_valid_order() -> None:
    assert send(CheckOrders, b'{"id": "o-1", "cents": 1250}') == Done()


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (b'{"id": "o-1", "amount": 1250}', "cents: is missing"),
        (b'{"id": "o-1", "cents": -1}', "cents: must not be negative"),
    ],
)
def test_the_router_rejects_a_malformed_order(value: bytes, cause: str) -> None:
    result = send(CheckOrders, value)
    assert isinstance(result, Failure)
    assert cause in result.detail
