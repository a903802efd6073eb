// Counts the orders of each key. `tests/benches/speed.py` copies this file into a new project.

import { type Message, StreamModule, ValueState, Verdict } from "@logmill/module";

const orders = new ValueState<number>("orders");

export default class Orders extends StreamModule {
  handle(message: Message): Verdict {
    const order = message.json<{ id: string }>();
    const count = (orders.get() ?? 0) + 1;
    orders.set(count);
    return Verdict.done({ json: { count, id: order.id } });
  }
}
