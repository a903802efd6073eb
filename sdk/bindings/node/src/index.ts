/**
 * The Node.js client of Logmill.
 *
 * ```ts
 * const client = await connect();
 * await (await client.producer("greetings")).send({ value: "hello" });
 * for await (const record of await client.subscribe("greetings", { untilEnd: true })) {
 *   console.log(record.text());
 * }
 * await client.close();
 * ```
 *
 * `@logmill/client/testing` starts a temporary broker for the tests of an application.
 *
 * @module
 */

// `json.ts` and `check.ts` are symbolic links to the files of the module SDK, so that applications
// and modules encode values alike.

export * from "./client.js";
export { Cursor, Subscription } from "./cursor.js";
export { LogmillError } from "./error.js";
export { type Schema, ValidationError } from "./json.js";
export { Delivery, type Outgoing, Producer } from "./producer.js";
export * from "./types.js";
export { type Job, Verdict, Worker, type WorkerOptions } from "./worker.js";
