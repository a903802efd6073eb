"""A ledger of payments. `tests/benches/speed.py` copies this into a new project."""

from logmill import Done, Message, Output, StreamModule, ValueState, Verdict

BALANCE = ValueState("balance", int)


class Ledger(StreamModule):
    def handle(self, message: Message) -> Verdict:
        balance = BALANCE.get(0) + message.json()["cents"]
        BALANCE.set(balance)
        return Done(Output(json=balance, key=message.key))
