from logmill import Config, Message

from app import Mentions


def test_a_record_with_the_word_matches() -> None:
    mentions = Mentions(Config({"word": "urgent"}))
    assert mentions.matches(Message("an urgent call"))
    assert not mentions.matches(Message("good morning"))
    assert not mentions.matches(Message(b"\xff"))
