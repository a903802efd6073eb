/**
 * The temporary broker. `cargo e2e sdk_clients -- --ignored` runs this with the program in `LOGMILL`,
 * and components of `tests/guests` in `STATEFUL_MODULE` and `STREAM_MODULE`.
 */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import { startBroker, withBroker } from "@logmill/client/testing";

import { pendingWork } from "../dist/pending.js";

const QUEUE = fileURLToPath(new URL("../../projects/queue", import.meta.url));
const PIPELINE = fileURLToPath(new URL("../../projects/pipeline", import.meta.url));

// No temporary broker may use the broker of a developer's shell.
process.env.LOGMILL_CONNECT = "quic://127.0.0.1:1";
process.env.LOGMILL_TOKEN = "of-another-broker";

/**
 * @param {import("@logmill/client/testing").Broker} broker
 * @param {string} topic
 */
async function texts(broker, topic) {
  return (await broker.records(topic)).map((record) => record.text());
}

test("a project is applied with its environment and without its input", async () => {
  const options = { project: QUEUE, env: "large", variables: { PARTITIONS: "3" } };
  const target = await withBroker(options, async (broker) => {
    assert.equal((await broker.client.topic("orders")).partitions.length, 3);
    assert.deepEqual(await broker.records("orders"), []);
    await assert.rejects(broker.records("oders"), /oders/);
    return broker.target;
  });
  assert(!existsSync(dirname(target)));
  assert(!existsSync(join(QUEUE, ".logmill")));
});

test("a failed start reports its cause", async (context) => {
  const directory = await mkdtemp(join(tmpdir(), "logmill-broken-"));
  context.after(() => rm(directory, { recursive: true }));

  await writeFile(join(directory, "logmill.toml"), 'project = "broken"\nmisspelled = 1\n');
  await assert.rejects(startBroker({ project: directory }), /misspelled/);
  await assert.rejects(startBroker({ program: join(directory, "none") }), /cannot find/);

  const program = join(directory, "failing");
  await writeFile(program, "#!/bin/sh\necho the disk is full >&2\n", { mode: 0o755 });
  await assert.rejects(startBroker({ program }), /the disk is full/);
});

test("a killed test process leaves nothing behind", { timeout: 120_000 }, async ({ signal }) => {
  const script = `
    import { startBroker } from "@logmill/client/testing";
    console.log((await startBroker()).target);`;
  const child = spawn(process.execPath, ["--input-type=module", "--eval", script], { signal });
  const [line] = await once(child.stdout, "data", { signal });
  const data = line.toString().trim();
  const wasRunning = existsSync(join(data, "connection.json"));
  child.kill("SIGKILL");
  assert(wasRunning);

  // The directory is removed only after the broker has exited.
  while (existsSync(dirname(data))) await setTimeout(20, undefined, { signal });
});

test("waiting covers retries, later stages and their timers", async () => {
  await withBroker({ project: PIPELINE }, async (broker) => {
    const commands = await broker.client.producer("commands");
    await commands.send({ value: "1 count ada flaky" });
    await broker.waitUntilProcessed();
    assert.deepEqual(await texts(broker, "copies"), ["ada 1"]);

    const scripts = await broker.client.producer("scripts");
    await scripts.send({ value: "forward ada window 1000", key: "ada", createTimeMs: 1500 });
    await broker.waitUntilProcessed();
    assert.deepEqual(await texts(broker, "windows"), []);

    // The first stage's watermark passes the window a moment before the second stage notices.
    const status = JSON.parse(await broker.run("status", "--output", "json"));
    for (const deployment of status.deployments) {
      if (deployment.name === "forwarder") deployment.stream_lanes[0].watermark = 5000;
    }
    assert.deepEqual(pendingWork(status, []), ["windower: due timers in lane 0"]);

    // This record has no output. It closes the window only through the watermark.
    await scripts.send({ value: "nothing", key: "ada", createTimeMs: 5000 });
    await broker.waitUntilProcessed();
    assert.deepEqual(await texts(broker, "windows"), ["ada 1000:1"]);
  });
});

test("waiting covers HTTP requests", async () => {
  const options = { project: PIPELINE, env: "http", variables: { API_TOKEN: "t" } };
  await withBroker(options, async (broker) => {
    const commands = await broker.client.producer("commands");
    await commands.send({ value: "1 http http://127.0.0.1:1/" });
    await assert.rejects(
      broker.waitUntilProcessed({ timeoutMs: 1000 }),
      /counter: waiting HTTP requests 1/,
    );
  });
});

test("a timeout lists the pending work", async () => {
  await withBroker({ project: QUEUE }, async (broker) => {
    await (await broker.client.producer("orders")).send({ json: { cents: 5 } });
    await assert.rejects(
      broker.waitUntilProcessed({ timeoutMs: 0 }),
      /mails: lag 1 in orders\/0.*no worker is connected/,
    );
    await assert.rejects(broker.waitUntilProcessed({ ignore: ["males"] }), /existing deployments/);
    await broker.waitUntilProcessed({ ignore: ["mails"] });
  });
});

test("a failed test shows logs and dead letters", async (context) => {
  const printed = context.mock.method(console, "error", () => {});
  const failing = withBroker({ project: PIPELINE }, async (broker) => {
    const commands = await broker.client.producer("commands");
    for (const value of ["1 once k", "2 once k", "3 count ada reject"]) {
      await commands.send({ value });
    }
    await broker.waitUntilProcessed();
    assert.fail("on purpose");
  });
  await assert.rejects(failing, /on purpose/);
  assert.match(
    printed.mock.calls[0]?.arguments[0],
    /log of counter:.*k was seen at.*dead letters of counter:.*scripted/s,
  );
});
