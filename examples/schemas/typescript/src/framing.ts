/** Reads the prefix that the serializers of Confluent's Schema Registry put before each value. */

import { InvalidRecord } from "@logmill/module";

// ANCHOR: schema-id
const MAGIC_BYTE = 0;

/** Splits a value into its schema ID and the bytes after it. */
export function splitSchemaId(value: Uint8Array): { schemaId: number; rest: Uint8Array } {
  if (value.length < 5 || value[0] !== MAGIC_BYTE) {
    throw new InvalidRecord("the value does not begin with a zero byte and a schema ID");
  }
  const schemaId = new DataView(value.buffer, value.byteOffset).getUint32(1);
  return { schemaId, rest: value.subarray(5) };
}
// ANCHOR_END: schema-id
