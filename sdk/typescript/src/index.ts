/**
 * Write Logmill modules in TypeScript or JavaScript. The manual is
 * `broker/docs/reference/module-sdk.md` in Logmill's repository.
 */

// The JavaScript engine of a component has no compiler, and implements iterators, `map` and `flat`
// in JavaScript. So code that runs for each record loops with an index, and keeps its chains of
// calls short.

export type { Data } from "./bytes.js";
export { Config } from "./config.js";
export {
  type FetchOptions,
  type HttpRequest,
  type RequestOptions,
  type Secret,
  http,
} from "./http.js";
export { InvalidRecord } from "./invalid-record.js";
export { type Schema, ValidationError } from "./json.js";
export { type Header, type HeadersInit, Message, type MessageInit } from "./message.js";
export { Consumer, Filter, type ModuleClass, Router, StreamModule } from "./module.js";
export type { Output } from "./output.js";
export { CallError, type CallErrorOptions, type HttpResponse } from "./response.js";
export {
  type Claim,
  type Level,
  type Position,
  clock,
  idempotency,
  log,
  random,
  state,
} from "./services.js";
export { AsOfJoin } from "./stream/as-of.js";
export { Calendar, type CalendarOptions, type Period, type TimeZones } from "./stream/calendar.js";
export { Codec, type CodecOptions } from "./stream/codec.js";
export { Collecting, type CollectingOptions } from "./stream/collecting.js";
export { IntervalJoin, type JoinOptions, type Pair, type Unmatched } from "./stream/join.js";
export {
  Due,
  type Entry,
  SCAN_ENTRIES_MAX,
  type TimeDomain,
  Timer,
  keyed,
} from "./stream/keyed.js";
export { ListState } from "./stream/list.js";
export { MapKey } from "./stream/name.js";
export { Table } from "./stream/table.js";
export { type KeyRange, MapState, type StateOptions, ValueState } from "./stream/typed.js";
export {
  Hopping,
  type Late,
  Sessions,
  Tumbling,
  type Window,
  type WindowOptions,
} from "./stream/window.js";
export { Verdict } from "./verdict.js";
