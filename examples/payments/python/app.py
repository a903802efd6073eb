"""Charges each order, keeps a balance per customer, and cancels the orders that stay unpaid."""

from dataclasses import dataclass
from datetime import timedelta

from logmill import (
    Config,
    DeadLetter,
    Done,
    Drop,
    Due,
    MapState,
    Message,
    Output,
    StreamModule,
    Table,
    TimeDomain,
    Timer,
    ValueState,
    Verdict,
    http,
    keyed,
)


# ANCHOR: types
@dataclass
class Customer:
    payment_method: str
    discount_percent: int
    pay_within_seconds: int


@dataclass
class Order:
    id: str
    cents: int

    def __post_init__(self) -> None:
        if self.cents <= 0:
            raise ValueError("cents must be positive")


@dataclass
class Payment:
    customer: str
    order: str
    cents: int


CUSTOMERS = Table("customers", Customer)
BALANCE = ValueState("balance", int)  # In cents; negative while the customer owes money.
UNPAID = MapState("unpaid", str, int)  # The price of each unpaid order, by its ID.
# ANCHOR_END: types


# ANCHOR: dispatch
class Billing(StreamModule):
    """The key of every record is the ID of a customer."""

    def __init__(self, config: Config) -> None:
        self.charges_url = config["charges_url"]

    def handle(self, message: Message) -> Verdict:
        customer_id = message.key_text
        if customer_id is None:
            return DeadLetter("no customer")
        if message.topic == "orders":
            return self.on_order(customer_id, message.json(Order))
        if message.header_text("event") == "payment.received":
            return self.on_payment(customer_id, message.json(Payment))
        return Drop("not a payment")
        # ANCHOR_END: dispatch

    # ANCHOR: order
    def on_order(self, customer_id: str, order: Order) -> Verdict:
        customer = CUSTOMERS.get(customer_id)
        if customer is None:
            return DeadLetter("unknown customer")
        price = order.cents - order.cents * customer.discount_percent // 100
        charge = {
            "customer": customer_id,
            "order": order.id,
            "cents": price,
            "method": customer.payment_method,
        }
        status = http.fetch("charge", "POST", self.charges_url, json=charge).status
        if status == 402:
            return Done(result(customer_id, order.id, "declined"))
        if status != 202:
            return DeadLetter(f"the provider responded with {status}")
        deadline = keyed.processing_time() + timedelta(seconds=customer.pay_within_seconds)
        UNPAID.set(order.id, price, Due.timer(TimeDomain.PROCESSING, deadline))
        add_to_balance(-price)
        return Done()
        # ANCHOR_END: order

    # ANCHOR: payment
    def on_payment(self, customer_id: str, payment: Payment) -> Verdict:
        if payment.customer != customer_id:  # A producer with a token can choose any key.
            return DeadLetter("the key is not the paying customer")
        price = UNPAID.get(payment.order)
        add_to_balance(payment.cents)
        if price is None or payment.cents < price:
            return Done()  # Too late or too little: the customer keeps it as credit.
        UNPAID.delete(payment.order)  # This also cancels the timer.
        return Done(result(customer_id, payment.order, "paid"))
        # ANCHOR_END: payment

    # ANCHOR: cancel
    def on_timer(self, timer: Timer) -> Verdict:
        order_id, price = UNPAID.fired(timer)
        add_to_balance(price)
        return Done(result(timer.key, order_id, "canceled"))


def add_to_balance(cents: int) -> None:
    BALANCE.update(lambda balance: balance + cents, default=0)


def result(customer_id: str | bytes, order_id: str, status: str) -> Output:
    return Output(topic="results", key=customer_id, json={"order": order_id, "status": status})
    # ANCHOR_END: cancel
