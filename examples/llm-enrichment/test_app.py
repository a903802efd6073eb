import pytest
from logmill import Drop, Message
from logmill.testing import Failure, Response, TestDriver

from app import Labeler

ISSUE = {"title": "Typo in the README", "html_url": "https://github.com/o/r/issues/1"}
EVENT = Message(json={"issue": ISSUE}, headers={"event": "issues"})


@pytest.fixture
def driver() -> TestDriver[Labeler]:
    config = {"base_url": "https://llm.example.com/v1", "model": "small"}
    return TestDriver(Labeler, on=["github.events"], config=config)


def reply(content: str) -> Response:
    return Response(json={"choices": [{"message": {"content": content}}]})


def test_an_issue_gets_the_label_of_the_model(driver: TestDriver[Labeler]) -> None:
    driver.respond("label", reply("Documentation."))
    driver.send("github.events", EVENT)
    [output] = driver.take_outputs()
    assert output.json()["label"] == "documentation"


def test_an_unknown_label_is_asked_for_again(driver: TestDriver[Labeler]) -> None:
    driver.respond("label", reply("It is hard to say."))
    driver.respond("label", reply("bug"))
    assert isinstance(driver.send("github.events", EVENT), Failure)
    driver.retry(driver.take_calls()[0].input)
    [output] = driver.take_outputs()
    assert output.json()["label"] == "bug"


def test_other_events_make_no_call(driver: TestDriver[Labeler]) -> None:
    verdict = driver.send("github.events", Message(json={}, headers={"event": "push"}))
    assert verdict == Drop("neither an issue nor a pull request")
