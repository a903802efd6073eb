/**
 * Starts a temporary broker with a project, for the tests of an application. It works with any test
 * runner.
 *
 * ```ts
 * await withBroker({ project: "shop" }, async (broker) => {
 *   const orders = await broker.client.producer("orders");
 *   await orders.send({ json: { cents: 500 } });
 *   await broker.waitUntilProcessed();
 *   const invoices = await broker.records("invoices");
 *   assert.deepEqual(invoices.map((record) => record.json()), [{ cents: 600 }]);
 * });
 * ```
 *
 * @module
 */

import { execFile } from "node:child_process";
import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";

import { BrokerError, BrokerProcess, type Variables, findProgram } from "./broker-process.js";
import { checkFields, checkInteger } from "./check.js";
import { type Client, connect } from "./client.js";
import { type Status, pendingWork, positions } from "./pending.js";
import type { StoredRecord } from "./types.js";

export { BrokerError };

/** The time for a command, which may have to install, build and compile a module. */
const COMMAND_MS = 600_000;
const COMMAND_OUTPUT_BYTES_MAX = 256 << 20;
const POLL_MS = 20;
const REPORT_LOG_LINES = 50;
const REPORT_DEAD_LETTERS = 10;

/** The variables with which a developer's shell selects another broker or environment. */
const IGNORED_VARIABLES = [
  "LOGMILL_CA",
  "LOGMILL_CONNECT",
  "LOGMILL_ENV",
  "LOGMILL_FINGERPRINT",
  "LOGMILL_SERVER_NAME",
  "LOGMILL_TOKEN",
];

/** The options of `startBroker` and `withBroker`. */
export interface BrokerOptions {
  /**
   * A directory with a `logmill.toml`, which is applied without its sample input. By default, the
   * broker starts empty.
   */
  project?: string;
  /** The environment of the project file whose overrides apply; `default` by default. */
  env?: string;
  /** Further environment variables, which the project file and its secrets can refer to. */
  variables?: Readonly<Record<string, string>>;
  /**
   * The path of `logmill`. It defaults to the variable `LOGMILL`, then to the program in the nearest
   * `node_modules/.bin`, and then to the one in `PATH`.
   */
  program?: string;
}

/** The options of `Broker.waitUntilProcessed`. */
export interface WaitOptions {
  /** The longest time to wait; 30 s by default. */
  timeoutMs?: number;
  /** The names of the deployments not to wait for, such as a queue without a worker. */
  ignore?: readonly string[];
}

/**
 * Runs `test` with a temporary broker, and then stops the broker. If the test throws, the broker's
 * `report` is printed on stderr.
 */
export async function withBroker<T>(
  options: BrokerOptions,
  test: (broker: Broker) => Promise<T>,
): Promise<T> {
  const broker = await startBroker(options);
  try {
    return await test(broker);
  } catch (error) {
    console.error(await broker.report());
    throw error;
  } finally {
    await broker.stop();
  }
}

/**
 * Starts a broker with free ports and temporary data. The caller must `stop` it.
 *
 * Rejects with a `BrokerError` if the program is missing, the broker does not start, the project is
 * invalid, or a module does not build or start.
 */
export async function startBroker(options: BrokerOptions = {}): Promise<Broker> {
  checkFields("the options", options, ["project", "env", "variables", "program"]);
  const { project, env } = options;
  if (project === undefined && env !== undefined) {
    throw new TypeError(`env selects an environment of a project, but there is none for "${env}"`);
  }
  const program = findProgram(options.program);
  const inherited = { ...process.env };
  for (const name of IGNORED_VARIABLES) delete inherited[name];
  const variables = { ...inherited, ...options.variables };

  const brokerProcess = await BrokerProcess.start(program, variables);
  let client: Client | undefined;
  try {
    // Pass the broker's own token, since `LOGMILL_TOKEN` may be that of another broker.
    const connection = await readFile(join(brokerProcess.data, "connection.json"), "utf8");
    const { token } = JSON.parse(connection) as { token: string };
    client = await connect({ target: brokerProcess.data, token });
    const broker = new Broker(client, brokerProcess, program, variables);
    if (project !== undefined) {
      const envFlags = env === undefined ? [] : ["--env", env];
      await broker.run("apply", project, ...envFlags);
    }
    return broker;
  } catch (error) {
    await client?.close();
    await brokerProcess.stop();
    throw error;
  }
}

/** A temporary broker, which `startBroker` and `withBroker` create. */
export class Broker {
  /** A client that is connected to the broker, with all rights. */
  readonly client: Client;
  /**
   * The broker's data directory. Pass it to `connect` as `target`, or to another process as
   * `LOGMILL_CONNECT`. Its `connection.json` has the addresses for HTTP and Kafka clients.
   */
  readonly target: string;
  readonly #process: BrokerProcess;
  readonly #program: string;
  readonly #variables: Variables;

  /** @internal */
  constructor(client: Client, process: BrokerProcess, program: string, variables: Variables) {
    this.client = client;
    this.target = process.data;
    this.#process = process;
    this.#program = program;
    this.#variables = { ...variables, LOGMILL_CONNECT: this.target };
  }

  /**
   * Waits until the deployments have processed all stored records, including each other's outputs,
   * and have no waiting HTTP requests and no due timers.
   *
   * A dead letter counts as processed. Timers and delayed records that are not due yet are not
   * awaited. After `enqueue`, call `flush` first.
   *
   * After the timeout, it rejects with a `BrokerError` that lists the work that is still pending.
   */
  async waitUntilProcessed(options: WaitOptions = {}): Promise<void> {
    checkFields("the options", options, ["timeoutMs", "ignore"]);
    const { timeoutMs = 30_000, ignore = [] } = options;
    const deadline = performance.now() + checkInteger("timeoutMs", timeoutMs);
    let status = await this.#status();
    const names = status.deployments.map(({ name }) => name);
    for (const name of ignore) {
      if (!names.includes(name)) {
        throw new TypeError(`ignore must be a list of existing deployments, got ${ignore}`);
      }
    }

    // A status is not a snapshot, so it can miss a record that moves from one deployment to
    // another. Two in a row without pending work, and with the same cursors, cannot.
    for (;;) {
      const previous = status;
      status = await this.#status();
      let pending = pendingWork(status, ignore);
      if (pending.length === 0) pending = pendingWork(previous, ignore);
      if (pending.length === 0 && positions(status, ignore) === positions(previous, ignore)) return;
      if (performance.now() >= deadline) {
        const details = pending.join("\n") || "new records keep arriving";
        throw new BrokerError(`work is still pending after ${timeoutMs} ms:\n${details}`);
      }
      await setTimeout(POLL_MS);
    }
  }

  /**
   * Returns the records that a topic has now. Those of one partition are in order. Rejects with a
   * `LogmillError` if the topic does not exist.
   */
  async records(topic: string): Promise<StoredRecord[]> {
    // A subscription would create a missing topic on this broker, and hide a misspelled name.
    await this.client.topic(topic);
    const records = [];
    for await (const record of await this.client.subscribe(topic, { untilEnd: true })) {
      records.push(record);
    }
    return records;
  }

  /**
   * Runs `logmill` with these arguments against this broker, and returns its stdout. Rejects with a
   * `BrokerError` unless the command exits with 0 within 10 minutes.
   */
  run(...args: string[]): Promise<string> {
    const options = {
      env: this.#variables,
      timeout: COMMAND_MS,
      maxBuffer: COMMAND_OUTPUT_BYTES_MAX,
    };
    return new Promise((resolve, reject) => {
      const child = execFile(this.#program, args, options, (error, stdout, stderr) => {
        if (error === null) return resolve(stdout);
        const outcome = error.killed
          ? `did not finish in ${COMMAND_MS} ms`
          : `exited with ${error.code ?? error.signal}`;
        const command = ["logmill", ...args].join(" ");
        reject(new BrokerError(`\`${command}\` ${outcome}:\n${(stdout + stderr).trim()}`));
      });
      child.stdin?.end();
    });
  }

  /**
   * Returns a text that helps to explain a failed test: the pending work, the last log lines of each
   * module and of the broker, and the first dead letters of each deployment.
   */
  async report(): Promise<string> {
    const sections: [title: string, text: string][] = [];
    try {
      const status = await this.#status();
      sections.push(["pending work", pendingWork(status, []).join("\n")]);
      for (const { name, digest, open_dead_letters } of status.deployments) {
        if (digest !== null) {
          sections.push([`log of ${name}`, lastLines(await this.run("module", "logs", name))]);
        }
        if (open_dead_letters > 0) {
          const letters = await this.run("dlq", "show", name, `--max=${REPORT_DEAD_LETTERS}`);
          sections.push([`dead letters of ${name}`, letters.trimEnd()]);
        }
      }
    } catch (error) {
      sections.push(["this report is incomplete", `${error}`]);
    }
    sections.push(["log of the broker", lastLines(await this.#process.log())]);
    const filled = sections.filter(([, text]) => text !== "");
    return filled.map(([title, text]) => `${title}:\n${text}`).join("\n\n");
  }

  /** Closes `client`, stops the broker, and removes its data. */
  async stop(): Promise<void> {
    try {
      await this.client.close();
    } finally {
      await this.#process.stop();
    }
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  async #status(): Promise<Status> {
    return JSON.parse(await this.run("status", "--output", "json"));
  }
}

function lastLines(text: string): string {
  return text.trimEnd().split("\n").slice(-REPORT_LOG_LINES).join("\n");
}
