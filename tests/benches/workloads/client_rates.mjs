/** One round of `clients.py` in Node.js: `client_rates.mjs logmill|kafka KAFKA_ADDRESS RECORDS TOKEN`. */

import { createRequire } from "node:module";

import { connect } from "../../../sdk/bindings/node/dist/index.js";

const require = createRequire(new URL("../../../target/tools/node/", import.meta.url));
const { Kafka, Partitioners, logLevel } = require("kafkajs");

const value = Buffer.alloc(1024, "logmill");
const [which, address, count] = [process.argv[2], process.argv[3], Number(process.argv[4])];
/** KafkaJS leaves batching to its caller. */
const BATCH = 500;

async function logmill() {
  const client = await connect();
  const producer = await client.producer("t");
  return {
    async produce() {
      for (let sent = 0; sent < count; sent++) await producer.enqueue({ value });
      await producer.flush();
    },
    async consume() {
      let bytes = 0;
      for await (const record of await client.subscribe("t", { end: count })) bytes += record.value.length;
      return bytes;
    },
  };
}

async function kafka() {
  const sasl = { mechanism: "plain", username: "admin", password: process.argv[5] };
  const client = new Kafka({ brokers: [address], sasl, logLevel: logLevel.ERROR });
  const producer = client.producer({ idempotent: true, createPartitioner: Partitioners.DefaultPartitioner });
  await producer.connect();
  // It can consume only in a group. Joining is not measured.
  const consumer = client.consumer({ groupId: "g", maxWaitTimeInMs: 10 });
  await consumer.subscribe({ topic: "t", fromBeginning: true });
  let [bytes, finish] = [0, () => {}];
  await consumer.run({
    async eachMessage({ message }) {
      bytes += message.value.length;
      if (Number(message.offset) === count - 1) finish(bytes);
    },
  });
  consumer.pause([{ topic: "t" }]);
  return {
    async produce() {
      for (let sent = 0; sent < count; sent += BATCH) {
        const messages = Array.from({ length: Math.min(BATCH, count - sent) }, () => ({ value }));
        await producer.send({ topic: "t", messages });
      }
    },
    consume: () =>
      new Promise((resolve) => {
        finish = resolve;
        consumer.resume([{ topic: "t" }]);
      }),
  };
}

const { produce, consume } = await { logmill, kafka }[which]();
const began = performance.now();
await produce();
const produced = performance.now();
const bytes = await consume();
const seconds = { produce: (produced - began) / 1000, consume: (performance.now() - produced) / 1000 };
console.log(JSON.stringify({ ...seconds, bytes }));
process.exit();
