import { Buffer } from "node:buffer";

import type { ModuleClass } from "@logmill/module";
import { TestDriver } from "@logmill/module/testing";
import { expect, test } from "vitest";

import AvroOrders from "./avro-orders.js";
import CheckOrders from "./check-orders.js";
import ProtobufOrders from "./protobuf-orders.js";

const fromHex = (hex: string) => Buffer.from(hex.replaceAll(" ", ""), "hex");

// These values were written by the AvroSerializer and ProtobufSerializer of confluent-kafka 2.16.2.
const AVRO_V1 = fromHex("00 00000001 066f2d31c413");
const AVRO_V2 = fromHex("00 00000002 066f2d32d80406555344");
const PROTOBUF_ORDER = fromHex("00 00000003 00 0a036f2d3310de07");
const PROTOBUF_REFUND = fromHex("00 00000003 0202 0a036f2d33");

function send(module: ModuleClass, value: Uint8Array | string) {
  return new TestDriver(module, { on: ["in"] }).send("in", { value });
}

test.each([
  [{ id: "o-1", cents: 1250, currency: "EUR" }, AvroOrders, AVRO_V1],
  [{ id: "o-2", cents: 300, currency: "USD" }, AvroOrders, AVRO_V2],
  [{ id: "o-3", cents: 990 }, ProtobufOrders, PROTOBUF_ORDER],
])("the order %j is decoded", async (order, module, value) => {
  const driver = new TestDriver(module, { on: ["in"] });
  await driver.send("in", { value });
  expect(driver.takeOutputs().map((output) => JSON.parse(String(output.value)))).toEqual([order]);
});

test.each([
  ["the value does not begin with a zero byte", AvroOrders, '{"id": "o-1"}'],
  ["the value does not begin with a zero byte", AvroOrders, AVRO_V1.subarray(0, 4)],
  ["invalid Avro", AvroOrders, AVRO_V1.subarray(0, 7)],
  ["invalid Protobuf", ProtobufOrders, PROTOBUF_ORDER.subarray(0, 5)],
  ["invalid Protobuf", ProtobufOrders, PROTOBUF_ORDER.subarray(0, 9)],
  ["not an Order: its message indexes are [1]", ProtobufOrders, PROTOBUF_REFUND],
])("a malformed value is an invalid record: %s", async (cause, module, value) => {
  const failure = { reason: "invalid-record", detail: expect.stringContaining(cause) };
  expect(await send(module, value)).toMatchObject(failure);
});

test("an unknown schema is a failed attempt", async () => {
  const failure = { reason: "error", detail: expect.stringContaining("avro-schemas/265.json") };
  expect(await send(AvroOrders, fromHex("00 00000109 066f2d31c413"))).toMatchObject(failure);
});

test("the router rejects only a malformed order", async () => {
  expect(await send(CheckOrders, '{"id": "o-1", "cents": 1250}')).toMatchObject({ kind: "done" });
  const failure = { kind: "failed", detail: expect.stringContaining("cents: ") };
  expect(await send(CheckOrders, '{"id": "o-1", "amount": 1250}')).toMatchObject(failure);
  expect(await send(CheckOrders, '{"id": "o-1", "cents": -1}')).toMatchObject(failure);
});
