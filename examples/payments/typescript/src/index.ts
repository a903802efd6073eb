// Charges each order, keeps a balance per customer, and cancels the orders that stay unpaid.

import {
  type Data,
  Due,
  MapState,
  type Message,
  type Output,
  StreamModule,
  Table,
  type Timer,
  ValueState,
  Verdict,
  http,
  keyed,
} from "@logmill/module";
import * as z from "zod";

// ANCHOR: types
const Customer = z.object({
  payment_method: z.string(),
  discount_percent: z.int(),
  pay_within_seconds: z.int(),
});

const Order = z.object({ id: z.string(), cents: z.int().positive() });
type Order = z.infer<typeof Order>;

const Payment = z.object({ customer: z.string(), order: z.string(), cents: z.int() });
type Payment = z.infer<typeof Payment>;

const customers = new Table("customers", { schema: Customer });
const balance = new ValueState<number>("balance"); // In cents; negative while the customer owes money.
const unpaid = new MapState<string, number>("unpaid"); // The price of each unpaid order, by its ID.
// ANCHOR_END: types

// ANCHOR: dispatch
/** The key of every record is the ID of a customer. */
export default class Billing extends StreamModule {
  chargesUrl = this.config.require("charges_url");

  async handle(message: Message): Promise<Verdict> {
    const customerId = message.keyText();
    if (customerId === undefined) return Verdict.deadLetter("no customer");
    if (message.topic === "orders") return this.onOrder(customerId, message.json(Order));
    if (message.headerText("event") === "payment.received") {
      return this.onPayment(customerId, message.json(Payment));
    }
    return Verdict.drop("not a payment");
  }
  // ANCHOR_END: dispatch

  // ANCHOR: order
  async onOrder(customerId: string, order: Order): Promise<Verdict> {
    const customer = customers.get(customerId);
    if (customer === undefined) return Verdict.deadLetter("unknown customer");
    const price = order.cents - Math.floor((order.cents * customer.discount_percent) / 100);
    const charge = {
      customer: customerId,
      order: order.id,
      cents: price,
      method: customer.payment_method,
    };
    const { status } = await http.fetch("charge", "POST", this.chargesUrl, { json: charge });
    if (status === 402) return Verdict.done(result(customerId, order.id, "declined"));
    if (status !== 202) return Verdict.deadLetter(`the provider responded with ${status}`);
    const deadlineMs = keyed.processingTimeMs() + customer.pay_within_seconds * 1000;
    unpaid.set(order.id, price, Due.timer("processing", deadlineMs));
    addToBalance(-price);
    return Verdict.done();
  }
  // ANCHOR_END: order

  // ANCHOR: payment
  onPayment(customerId: string, payment: Payment): Verdict {
    if (payment.customer !== customerId) {
      // A producer with a token can choose any key.
      return Verdict.deadLetter("the key is not the paying customer");
    }
    const price = unpaid.get(payment.order);
    addToBalance(payment.cents);
    if (price === undefined || payment.cents < price) {
      return Verdict.done(); // Too late or too little: the customer keeps it as credit.
    }
    unpaid.delete(payment.order); // This also cancels the timer.
    return Verdict.done(result(customerId, payment.order, "paid"));
  }
  // ANCHOR_END: payment

  // ANCHOR: cancel
  override onTimer(timer: Timer): Verdict {
    const [orderId, price] = unpaid.fired(timer);
    addToBalance(price);
    return Verdict.done(result(timer.key, orderId, "canceled"));
  }
}

function addToBalance(cents: number): void {
  balance.update((current = 0) => current + cents);
}

function result(customerId: Data, orderId: string, status: string): Output {
  return { topic: "results", key: customerId, json: { order: orderId, status } };
}
// ANCHOR_END: cancel
