// ioredis, node-redis and Google's client for Pub/Sub.

const assert = require("node:assert/strict");
const { PubSub } = require("@google-cloud/pubsub");
const Redis = require("ioredis");
const { createClient } = require("redis");

const { PUBSUB_PORT, REDIS_PORT, TOKEN } = process.env;

async function streams() {
  const url = `rediss://:${TOKEN}@localhost:${REDIS_PORT}`;
  const producer = new Redis(url);
  const consumer = await createClient({ url }).connect();
  await consumer.xGroupCreate("jobs", "workers", "$", { MKSTREAM: true });
  const reading = consumer.xReadGroup("workers", "a", { key: "jobs", id: ">" }, { BLOCK: 0 });
  const added = await producer.multi().xadd("jobs", "*", "n", "1").xadd("jobs", "*", "n", "2").exec();
  const ids = added.map(([, id]) => id);
  const [{ messages }] = await reading;
  assert.deepEqual(messages.map(({ id, message }) => [id, message.n]), [[ids[0], "1"], [ids[1], "2"]]);
  assert.equal(await consumer.xAck("jobs", "workers", ids[0]), 1);
  assert.deepEqual(await producer.xautoclaim("jobs", "workers", "b", 0, "0", "JUSTID"), ["0-0", [ids[1]], []]);
  assert.equal((await consumer.xInfoStream("jobs")).length, 2);
  await Promise.all([producer.quit(), consumer.close()]);
}

async function pubsub() {
  const apiEndpoint = `localhost:${PUBSUB_PORT}`;
  const client = new PubSub({ projectId: "shop", apiEndpoint, emulatorMode: false, apiKey: TOKEN });
  const [topic] = await client.createTopic("orders");
  const [subscription] = await topic.createSubscription("once", { enableExactlyOnceDelivery: true });
  const id = await topic.publishMessage({ json: { n: 1 }, attributes: { k: "v" } });
  const message = await new Promise((resolve, reject) => subscription.on("message", resolve).on("error", reject));
  assert.deepEqual([message.id, message.attributes], [id, { k: "v" }]);
  assert.equal(await message.ackWithResponse(), "SUCCESS");
  await subscription.close();
  await client.close();
}

Promise.all([streams(), pubsub()]).then(() => process.exit());
