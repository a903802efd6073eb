/** A consumer that converts orders from Protobuf in Confluent's framing to JSON. */

import { Consumer, InvalidRecord, type Message, Verdict } from "@logmill/module";
import protobuf from "protobufjs";

import { splitSchemaId } from "./framing.js";

// ANCHOR: protobuf
const { root } = protobuf.parse(`
  syntax = "proto3";
  message Order { string id = 1; int64 cents = 2; }
`);
const Order = root.lookupType("Order");

/** Reads the position of a Protobuf message's type in its .proto file. */
function readMessageIndexes(reader: protobuf.Reader): number[] {
  const count = reader.sint32();
  if (count === 0) return [0]; // The short form for the first type in the file.
  const indexes = [];
  while (indexes.length < count) indexes.push(reader.sint32());
  return indexes;
}

export default class ProtobufOrders extends Consumer {
  handle(message: Message): Verdict {
    // Protobuf is decoded without the writer's schema.
    const reader = protobuf.Reader.create(splitSchemaId(message.valueBytes()).rest);
    let order;
    try {
      const indexes = readMessageIndexes(reader).join(", ");
      if (indexes !== "0")
        throw new InvalidRecord(`not an Order: its message indexes are [${indexes}]`);
      order = Order.toObject(Order.decode(reader), { longs: Number, defaults: true });
    } catch (error) {
      throw error instanceof InvalidRecord
        ? error
        : new InvalidRecord(`invalid Protobuf: ${error}`);
    }
    return Verdict.done({ json: order, key: message.key });
  }
}
// ANCHOR_END: protobuf
