/** A consumer that converts orders from Avro in Confluent's framing to JSON. */

import { Buffer } from "node:buffer";

import { Consumer, InvalidRecord, type Message, Verdict } from "@logmill/module";
import avro from "avsc";

import schema1 from "./avro-schemas/1.json";
import schema2 from "./avro-schemas/2.json";
import { splitSchemaId } from "./framing.js";

// ANCHOR: avro
const parseSchema = (schema: object) => avro.Type.forSchema(schema as avro.Schema);
const readerType = parseSchema(schema2);
/** The conversion from each writer's schema to the reader's, by the writer's ID in the registry. */
const resolvers = new Map([
  [1, readerType.createResolver(parseSchema(schema1))],
  [2, readerType.createResolver(parseSchema(schema2))],
]);

export default class AvroOrders extends Consumer {
  handle(message: Message): Verdict {
    const { schemaId, rest } = splitSchemaId(message.valueBytes());
    const resolver = resolvers.get(schemaId);
    // The record may be valid, so this is an ordinary failed attempt.
    if (!resolver) throw new Error(`add avro-schemas/${schemaId}.json to the module`);
    let order;
    try {
      order = readerType.fromBuffer(Buffer.from(rest), resolver);
    } catch (error) {
      throw new InvalidRecord(`invalid Avro: ${error}`);
    }
    return Verdict.done({ json: order, key: message.key });
  }
}
// ANCHOR_END: avro
