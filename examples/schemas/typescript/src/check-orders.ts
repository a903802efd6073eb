/** A router that rejects malformed orders as they are produced. */

// ANCHOR: router
import { type Message, type Output, Router } from "@logmill/module";
import { z } from "zod";

const Order = z.object({ id: z.string(), cents: z.int().nonnegative() });

export default class CheckOrders extends Router {
  route(message: Message): Output[] {
    message.json(Order); // An exception rejects the record.
    return []; // The record is stored, and is copied to no other topic.
  }
}
// ANCHOR_END: router
