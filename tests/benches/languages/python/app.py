"""Counts the orders of each key. `tests/benches/speed.py` copies this into a new project."""

from logmill import Done, Message, Output, StreamModule, ValueState, Verdict

ORDERS = ValueState("orders", int)


class Orders(StreamModule):
    def handle(self, message: Message) -> Verdict:
        order = message.json()
        count = ORDERS.update(lambda count: count + 1, 0)
        return Done(Output(json={"count": count, "id": order["id"]}))
