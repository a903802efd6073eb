/**
 * The *core*: the memory and the raw imported functions that the JavaScript engine of a component
 * gives to the SDK's runtime. `bin/bindings.mjs` collects them.
 *
 * The signatures and layouts are those of the canonical ABI:
 * https://github.com/WebAssembly/component-model/blob/main/design/mvp/CanonicalABI.md
 *
 * Nothing converts or checks an argument: a number must be a 32-bit integer.
 */

/** A position in the component's memory. */
export type Address = number;

/** The two arguments as which a WIT `string` or `list` is passed. */
type List = [address: Address, length: number];
type OptionalList = [isSome: number, address: Address, length: number];
type Lifetime = [kind: number, clock: number, at: bigint];

/** The arguments as which a WIT `request` is passed: its method, URL, headers and body. */
export type FlatRequest = [...List, ...List, ...List, ...List];

/**
 * The 16 arguments as which a WIT `message` is passed. More than 16 would be passed in memory
 * instead.
 */
// prettier-ignore
export type FlatMessage = [
  topic: Address, topicBytes: number,
  partition: number,
  hasOffset: number, offset: bigint,
  hasKey: number, key: Address, keyBytes: number,
  hasValue: number, value: Address, valueBytes: number,
  headers: Address, headerCount: number,
  createTime: bigint,
  hasAppendTime: number, appendTime: bigint,
];

/**
 * A component's memory and raw imports. An interface is undefined if this kind of module lacks it.
 * The caller of an import frees its result, and each list in it.
 */
export interface Core {
  /**
   * The component's linear memory. An earlier `buffer` stays valid when the memory grows, but keeps
   * its length.
   */
  memory: { readonly buffer: ArrayBuffer };
  /**
   * Allocates memory if `old` is 0, and otherwise resizes that allocation. The engine frees the
   * remaining allocations once the broker has an export's result.
   */
  realloc(old: Address, oldBytes: number, alignment: number, bytes: number): Address;
  free(address: Address): void;
  /** Runs promise jobs and the engine's tasks until none is left. */
  runEventLoop(): void;

  host: {
    log(level: number, ...text: List): void;
    now(): bigint;
    random(count: number): Address;
    source(): Address;
  };
  laneState?: {
    get(...name: List): Address;
    set(...nameAndValue: [...List, ...List]): void;
    delete(...name: List): void;
  };
  idempotency?: { claim(...key: List): Address };
  http?: {
    send(...request: FlatRequest): void;
    fetch(...call: [...List, ...FlatRequest, isSafe: number]): Address;
  };
  keyedState?: {
    get(...name: List): Address;
    set(...entry: [...List, ...List, ...Lifetime]): void;
    delete(...name: List): void;
    scan(...range: [...List, ...OptionalList, max: number]): Address;
    lookup(...tableAndKey: [...List, ...List]): Address;
    getClocks(): Address;
    declare(...nameAndLayout: [...List, ...List]): Address;
  };
  batchSource?: { settle(...verdict: List): Address };
}
