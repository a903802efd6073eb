/** Makes the calls of the clients' scenarios: one line of JSON in, and one out. */

import { readFile } from "node:fs/promises";
import { createInterface } from "node:readline";

import { LogmillError, Verdict, connect } from "@logmill/client";

/** @import { Ack, Producer, Subscription } from "@logmill/client" */

const client = await connect();
/** @type {Record<string, Producer>} */
const producers = {};
/** @type {Subscription} */
let subscription;
/** @type {Ack | undefined} */
let lastAck;

/** @param {string} topic */
const producer = async (topic) => (producers[topic] ??= await client.producer(topic));

/** @param {string} name */
async function deadLetters(name) {
  const letters = [];
  for await (const letter of await client.deadLetters(name)) letters.push(letter);
  return letters;
}

/** @type {Record<string, (request: any) => Promise<unknown>>} */
const calls = {
  async createTopic({ name, ...options }) {
    return (await client.createTopic(name, options)).partitions.length;
  },
  async createQueue({ name, on }) {
    return (await client.createQueue(name, { on, start: "earliest" })).version;
  },
  async send({ topic, ...record }) {
    const { partition, offset, duplicate } = (lastAck = await (await producer(topic)).send(record));
    return { partition, offset, duplicate };
  },
  async enqueue({ topic, values }) {
    for (const value of values) await (await producer(topic)).enqueue({ value });
  },
  flush: async ({ topic }) => (await producer(topic)).flush(),
  async subscribe({ topic, ...options }) {
    subscription = await client.subscribe(topic, options);
  },
  async read({ count }) {
    const lines = [];
    for (let record; lines.length < count && (record = await subscription.next());) {
      const headers = record.headers.map(([name, value]) => `${name}=${value}`);
      lines.push([record.key, record.value ?? "null", ...headers].filter(Boolean).join(" "));
    }
    return lines;
  },
  commit: () => subscription.commit(),
  close: () => subscription.close(),
  async work({ queue, count }) {
    /** @type {string[]} */
    const attempts = [];
    const stop = new AbortController();
    await client.worker(queue, { concurrency: 4, leaseMs: 2000 }).run(({ record, attempt }) => {
      if (attempts.push(`${record.text()} ${attempt}`) === count) stop.abort();
      if (record.text() === "reject") return Verdict.reject("unwanted");
      if (record.text() === "retry" && attempt === 1) return Verdict.retry("later", { afterMs: 1 });
      if (record.text() === "throw" && attempt === 1) throw new Error("broken");
    }, stop);
    return attempts.sort();
  },
  async deploy({ name, file, ...options }) {
    return (await client.deploy(name, await client.upload(await readFile(file)), options)).version;
  },
  async state({ name, key }) {
    return (await client.state(name, key, { processed: lastAck })).map((found) => found.json());
  },
  async scanState({ name, prefix }) {
    const keys = [];
    for await (const { key } of await client.scanState(name, { prefix })) keys.push(`${key}`);
    return keys;
  },
  async deadLetters({ name }) {
    const letters = await deadLetters(name);
    return letters.map(({ record, reason, status }) => `${record.text()}: ${reason}, ${status}`);
  },
  redrive: async ({ name }) => (await client.redrive(name, await deadLetters(name))).changed,
  async previewErasure({ key, topics }) {
    const report = await client.previewErasure(key, { topics });
    const records = report.topics.reduce((sum, topic) => sum + (topic.records ?? 0), 0);
    return { records, unprocessed: report.unprocessed };
  },
  async erase({ key, drop, ...options }) {
    const report = await client.erase(key, { ...options, dropUnprocessed: drop });
    return (await client.erasure(report.erasure?.id ?? 0)).phase;
  },
  async replay({ name, mode }) {
    let replay = await client.waitForReplay((await client.replay(name, { mode })).id);
    if (replay.state === "ready") {
      replay = await client.waitForReplay((await client.confirmRepair(replay.id)).id);
    }
    return { state: replay.state, records: replay.records, differences: replay.differences };
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const { call, ...request } = JSON.parse(line);
  const result = await calls[call]?.(request).catch((error) => {
    if (!(error instanceof LogmillError)) throw error;
    return { code: error.code ?? null, retryable: error.retryable };
  });
  console.log(JSON.stringify(result ?? null));
}
await client.close();
