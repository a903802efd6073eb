"""Charges each payment with one call. `tests/benches/calls.py` copies this into a new project."""

from logmill import (
    Config,
    Done,
    Drop,
    Message,
    Output,
    StreamModule,
    ValueState,
    Verdict,
    http,
    idempotency,
)

BALANCE = ValueState("balance", int)


class Charges(StreamModule):
    def __init__(self, config: Config) -> None:
        self.url = config["url"]

    def handle(self, message: Message) -> Verdict:
        payment = message.json()
        if not idempotency.claim_key(payment["id"]):
            return Drop("a duplicate")
        receipt = http.fetch("charge", "POST", self.url, json=payment).json()
        balance = BALANCE.get(0) + receipt["cents"]
        BALANCE.set(balance)
        return Done(Output(json={"id": payment["id"], "balance": balance}, key=message.key))
