"""Values that the SDK has checked cannot change afterward."""

import copy
import dataclasses
from typing import Any

import pytest
from logmill import Done, Due, Output, TimeDomain, http


@pytest.mark.parametrize(
    "value",
    [
        Output("v", key="k"),
        Output(deliver_at=1),
        http.Response(),
        Done(Output("v")),
        Due.timer(TimeDomain.PROCESSING, 1),
    ],
)
def test_a_value_is_a_frozen_dataclass(value: Any) -> None:
    assert {value} == {copy.deepcopy(value)}
    for field in dataclasses.fields(value):
        with pytest.raises(dataclasses.FrozenInstanceError):
            setattr(value, field.name, None)


def test_a_field_is_replaced_in_a_copy() -> None:
    copied = dataclasses.replace(Output("v", key="k", deliver_at=1), topic="t")
    assert copied == Output("v", key="k", deliver_at=1, topic="t")
