from logmill import Config, Message, Output

from app import ByKind


def test_a_record_goes_to_the_topic_of_its_kind() -> None:
    outputs = ByKind(Config()).route(Message("one book", headers={"kind": "order"}))
    assert outputs == [Output("one book", topic="orders", headers={"kind": "order"})]


def test_a_record_without_a_kind_is_not_copied() -> None:
    assert ByKind(Config()).route(Message("of no kind")) == []
