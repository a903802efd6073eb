/** Runs modules in unit tests, without WebAssembly and with any test runner. */

export {
  type Call,
  type DriverOptions,
  type Failure,
  type Result,
  type TestRecord,
  TestDriver,
} from "./testing/driver.js";
export { type HostOptions, type LogLine, TestHost } from "./testing/host.js";
export type { TestFetch, TestOutput, TestRequest } from "./testing/readable.js";
export type { TestResponse } from "./testing/responses.js";
export type { EventTime } from "./testing/sources.js";
