/** What only Node.js has. `cargo e2e sdk_clients -- --ignored` runs it with a broker. */

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { after, test } from "node:test";
import { Worker } from "node:worker_threads";

import { LogmillError, ValidationError, connect } from "@logmill/client";

const client = await connect();
after(() => client.close());

/** @param {string} topic */
async function values(topic) {
  const found = [];
  for await (const record of await client.subscribe(topic, { untilEnd: true }))
    found.push(record.text());
  return found;
}

/** @param {string} name */
const producerOf = (name) => client.createTopic(name).then(() => client.producer(name));

test("an error has the broker's code and a hint", async () => {
  const error = await client.topic("missing").catch((/** @type {unknown} */ thrown) => thrown);
  assert(error instanceof LogmillError);
  assert.deepEqual(
    [error.code, error.retryable, error.noSideEffects],
    ["unknown topic", false, true],
  );
  assert.match(error.hint ?? "", /logmill topic/);
});

test("the token of the environment replaces that of a named broker", async () => {
  process.env.LOGMILL_TOKEN = "revoked";
  try {
    await assert.rejects(connect(), /token/);
  } finally {
    delete process.env.LOGMILL_TOKEN;
  }
});

test("JSON is encoded and decoded as in modules", async () => {
  const producer = await producerOf("json");
  await producer.enqueue({ json: { cents: 5, time: new Date(0) } });
  await producer.send({ json: null });
  await assert.rejects(producer.send({ json: { cents: NaN } }), /NaN in field "cents"/);
  await assert.rejects(producer.send({ json: undefined }), /needs a value/);
  await assert.rejects(producer.send({ json: 1, value: null }), /not both/);
  assert.deepEqual(await values("json"), ['{"cents":5,"time":"1970-01-01T00:00:00.000Z"}', "null"]);

  const records = await client.subscribe("json");
  const record = await records.next();
  await records.close();
  assert.deepEqual(record?.json(), { cents: 5, time: "1970-01-01T00:00:00.000Z" });
  const rejectAll = { "~standard": { validate: () => ({ issues: [{ message: "no order" }] }) } };
  assert.throws(() => record?.json(rejectAll), ValidationError);
});

test("two IDs beyond 2^53 stay two", async () => {
  const ids = [2n ** 53n, 2n ** 53n + 1n];
  const producer = await producerOf("ids");
  for (const id of ids) await producer.send({ json: { id } });
  assert.deepEqual(await values("ids"), ['{"id":9007199254740992}', '{"id":9007199254740993}']);

  const found = [];
  for await (const record of await client.subscribe("ids", { untilEnd: true }))
    found.push(record.json());
  assert.deepEqual(found, [{ id: ids[0] }, { id: ids[1] }]);
});

test("invalid arguments are rejected", async () => {
  /** @type {any} */
  const producer = await producerOf("invalid");
  await assert.rejects(producer.send("text"), /needs a value/);
  await assert.rejects(producer.send({ value: { a: 1 } }));
  await assert.rejects(
    producer.send({ value: "v", idempotency_key: "k" }),
    /no field idempotency_key/,
  );
  await assert.rejects(producer.send({ value: "v" }, { idempotencyKey: "k" }), /no option/);
  // @ts-expect-error
  await assert.rejects(client.createTopic("six", 6), /must be an object/);
  // @ts-expect-error
  await assert.rejects(client.worker("q").run(), /must be a function/);
  await assert.rejects(producer.send({ value: "v", partition: 0.5 }), RangeError);
  await assert.rejects(client.subscribe("invalid", { partition: NaN }), RangeError);
  // @ts-expect-error
  await assert.rejects(client.subscribe("invalid", { groupId: "g" }), /unknown field `groupId`/);
  assert.deepEqual(await values("invalid"), []);
});

test("an aborted read loses no record", async () => {
  const producer = await producerOf("aborted");
  const records = await client.subscribe("aborted");
  for (let index = 0; index < 20; index++) {
    const stop = new AbortController();
    const next = records.next(stop);
    const sent = producer.send({ value: `${index}` });
    setTimeout(() => stop.abort(), index % 4);
    const record = await next.catch(() => records.next());
    assert.equal(record?.text(), `${index}`);
    await sent;
  }
  const waiting = records.next();
  await records.close();
  assert.equal(await waiting, undefined);
});

test("concurrent sends keep their order beyond the buffer", async () => {
  const producer = await producerOf("ordered");
  const sent = Array.from({ length: 100 }, (_, index) =>
    `${index}`.padEnd(index % 2 ? 1 : 500_000),
  );
  const acks = await Promise.all(sent.map((value) => producer.send({ value })));
  assert.deepEqual(
    acks.map(({ offset }) => offset),
    [...sent.keys()],
  );
});

test("closing waits for the sends and flushes in progress", async () => {
  await client.createTopic("closing");
  const own = await connect();
  const [first, second] = [await own.producer("closing"), await own.producer("closing")];
  const value = "x".repeat(20_000);
  for (let index = 0; index < 200; index++) await first.enqueue({ value });
  const pending = [first.flush(), ...Array.from({ length: 200 }, () => second.send({ value }))];
  await own.close();
  await Promise.all(pending);
  assert.equal((await client.topic("closing")).partitions[0]?.end, 400);
});

test("a record whose handling throws is read again by its group", async () => {
  const producer = await producerOf("thrown");
  for (const value of ["a", "b"]) await producer.send({ value });
  await assert.rejects(async () => {
    for await (const record of await client.subscribe("thrown", { group: "g" })) {
      if (record.text() === "b") throw new Error("failed");
    }
  }, /failed/);
  const again = await client.subscribe("thrown", { group: "g" });
  assert.equal((await again.next())?.text(), "b");
});

test("a process sends its enqueued records before it exits, and reports a failure", async () => {
  await client.createTopic("exit");
  /** @param {string} value */
  const enqueue = (value) => {
    const script = `import { connect } from "@logmill/client";
      await (await (await connect()).producer("exit")).enqueue({ value: ${value} });`;
    const options = { cwd: import.meta.dirname, encoding: /** @type {const} */ ("utf8") };
    return spawnSync(process.execPath, ["--input-type=module", "-e", script], options);
  };
  assert.equal(enqueue('"last"').status, 0);
  const failed = enqueue('"x".repeat(2 << 20)');
  assert.deepEqual([failed.status, /record too large/.test(failed.stderr)], [1, true]);
  assert.deepEqual(await values("exit"), ["last"]);
});

test("a worker thread has its own client, and may end during a call", async () => {
  const producer = await producerOf("thread");
  const script = `import(${JSON.stringify(import.meta.resolve("@logmill/client"))}).then(async ({ connect }) => {
    for await (const record of await (await connect()).subscribe("thread")) {
      require("node:worker_threads").parentPort.postMessage(record.text());
    }
  });`;
  const thread = new Worker(script, { eval: true });
  await producer.send({ value: "first" });
  assert.equal(await new Promise((resolve) => thread.once("message", resolve)), "first");
  await thread.terminate();
  await producer.send({ value: "second" });
});
