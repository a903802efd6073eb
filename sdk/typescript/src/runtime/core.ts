/**
 * What the engine gives the runtime: its memory, and the imports of `wit/module.wit` as core functions.
 * `bin/bindings.mjs` collects them.
 *
 * The signatures and layouts are those of the canonical ABI:
 * https://github.com/WebAssembly/component-model/blob/main/design/mvp/CanonicalABI.md
 * Nothing converts or checks an argument: a number must be a 32-bit integer.
 */

/** A position in the component's memory. */
export type Address = number;

/** A `string` or `list`. */
type List = [address: Address, length: number];
type OptionalList = [isSome: number, address: Address, length: number];
type OptionalDue = [isSome: number, time: number, at: bigint, call: number];

/** A world lacks some interfaces. The caller frees an import's result, and each list in it. */
export interface Core {
  /** An earlier buffer stays valid when the memory grows, but keeps its length. */
  memory: { readonly buffer: ArrayBuffer };
  /** The engine frees what is left of these allocations once the broker has an export's result. */
  realloc(old: Address, oldBytes: number, alignment: number, bytes: number): Address;
  free(address: Address): void;
  /** Runs promise jobs and the engine's tasks until none is left. */
  runEventLoop(): void;

  log: { write(level: number, ...text: List): void };
  clock: { now(): bigint };
  random: { bytes(count: number): Address };
  state?: {
    get(...key: List): Address;
    set(...keyAndValue: [...List, ...List]): void;
    delete(...key: List): void;
  };
  idempotency?: { claimKey(...key: List): Address };
  http?: { send(...request: [...List, ...List, ...List, ...List, ...OptionalList]): void };
  keyed?: {
    get(...name: List): Address;
    set(...entry: [...List, ...List, ...OptionalDue]): void;
    delete(...name: List): void;
    scan(...range: [...List, ...OptionalList, max: number]): Address;
    eventTime(): bigint;
    watermark(): bigint;
    processingTime(): bigint;
  };
  tables?: { get(...topicAndKey: [...List, ...List]): Address };
  batchSource?: { settle(...verdict: List): Address };
}
