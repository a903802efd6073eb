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

const ChargeReply = z.object({ order: z.string(), status: z.enum(["pending", "declined"]) });
type ChargeReply = z.infer<typeof ChargeReply>;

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

  handle(message: Message): Verdict {
    const customerId = message.keyText();
    if (customerId === undefined) return Verdict.deadLetter("no customer");
    if (message.topic === "orders") return this.onOrder(customerId, message.json(Order));
    if (message.topic === "charges") return this.onReply(customerId, message.json(ChargeReply));
    if (message.headerText("event") === "payment.received") {
      return this.onPayment(customerId, message.json(Payment));
    }
    return Verdict.drop("not a payment");
  }
  // ANCHOR_END: dispatch

  // ANCHOR: order
  onOrder(customerId: string, order: Order): Verdict {
    const customer = customers.get(customerId);
    if (customer === undefined) return Verdict.deadLetter("unknown customer");
    const price = order.cents - Math.floor((order.cents * customer.discount_percent) / 100);
    const deadlineMs = keyed.processingTimeMs() + customer.pay_within_seconds * 1000;
    unpaid.set(order.id, price, Due.timer("processing", deadlineMs));
    addToBalance(-price);
    const charge = {
      customer: customerId,
      order: order.id,
      cents: price,
      method: customer.payment_method,
    };
    http.post(this.chargesUrl, { json: charge, replyTo: "charges" });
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
  onReply(customerId: string, reply: ChargeReply): Verdict {
    const price = unpaid.get(reply.order);
    if (reply.status !== "declined" || price === undefined) return Verdict.done();
    unpaid.delete(reply.order);
    addToBalance(price);
    return Verdict.done(result(customerId, reply.order, "declined"));
  }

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
