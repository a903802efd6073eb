/** Runs the exports of a component in a context of their own, with a stand-in for the engine. */

import { fileURLToPath } from "node:url";
import { createContext, runInContext } from "node:vm";

import { buildSync } from "esbuild";

import type { createExports } from "../src/runtime/component.js";
import type { Address, Core, FlatMessage } from "../src/runtime/core.js";

const [bundle] = buildSync({
  stdin: {
    contents: `export { createExports } from "./runtime/component.js";
      export { trackRejections } from "./runtime/promises.js";
      export * from "./index.js";`,
    resolveDir: fileURLToPath(new URL("../src", import.meta.url)),
  },
  bundle: true,
  globalName: "sdk",
  write: false,
}).outputFiles;

/** A memory and the imports. Bytes are Latin-1 strings. Freed memory is overwritten. */
export class Engine {
  readonly memory = Buffer.alloc(8 << 20, 0xaa);
  /** The size of each allocation that has not been freed. */
  readonly allocated = new Map<Address, number>();
  readonly log: string[] = [];
  readonly state = new Map<string, string>();
  #end = 8;

  readonly core: Core = {
    memory: { buffer: this.memory.buffer },
    realloc: (old, oldBytes, _, bytes) => {
      const address = this.allocate(bytes);
      this.memory.copy(this.memory, address, old, old + oldBytes);
      this.core.free(old);
      return address;
    },
    free: (address) => {
      if (address === 0) return;
      if (!this.allocated.has(address)) throw new Error("freed twice");
      this.memory.fill(0xaa, address, address + this.allocated.get(address)!);
      this.allocated.delete(address);
    },
    runEventLoop() {},
    host: {
      log: (_, ...text) => void this.log.push(this.read(...text)),
      now: () => 0n,
      random: (count) => this.words(...this.list("r".repeat(count))),
      source: () => this.words(0),
    },
    laneState: {
      get: (...key) => {
        const value = this.state.get(this.read(...key));
        return value === undefined ? this.words(0) : this.words(1, ...this.list(value));
      },
      set: (key, keyBytes, ...value) =>
        void this.state.set(this.read(key, keyBytes), this.read(...value)),
      delete() {},
    },
    idempotency: {
      // A busy key has a claimant with an empty topic.
      claim: (...key) =>
        this.read(...key) === "busy" ? this.words(1, 0, 0, 0, 0, 0, 0, 0) : this.words(0),
    },
    http: { send() {}, fetch: () => this.words(0) },
    keyedState: {
      get: () => this.words(0),
      set() {},
      delete() {},
      scan: () => this.words(0, 0),
      lookup: () => this.words(0),
      declare: () => this.words(0, 1),
      getClocks: () => this.words(1, 0, 2, 0, 3, 0),
    },
  };

  /** Loads a class. It can call `lose`, which stands for a rejection that the engine reports. */
  load(base: string, members: string): ReturnType<typeof createExports> {
    const globals = { core: this.core, TextEncoder, TextDecoder, URL };
    const context = createContext(globals, { microtaskMode: "afterEvaluate" });
    this.core.runEventLoop = () => runInContext("", context);
    const source = `${bundle!.text}
      sdk.trackRejections();
      function lose(text) {
        const promise = Promise.reject(new Error(text));
        promise.catch(() => {});
        promise.$logmillHandled = 0;
        return promise;
      }
      sdk.createExports(class extends sdk.${base} { ${members} }, core);`;
    return runInContext(source, context);
  }

  allocate(bytes: number): Address {
    if (bytes === 0) return 0;
    const address = this.#end;
    this.allocated.set(address, bytes);
    this.#end += (bytes + 7) & ~7;
    return address;
  }

  list(bytes: string): [Address, number] {
    const address = this.allocate(bytes.length);
    return [address, this.memory.write(bytes, address, "latin1")];
  }

  words(...values: number[]): Address {
    return this.list(u32(...values))[0];
  }

  read(address: Address, length: number): string {
    return this.memory.toString("latin1", address, address + length);
  }

  /** Reads the list whose address and length are in memory. */
  readAt(at: Address): string {
    return this.read(this.memory.readInt32LE(at), this.memory.readInt32LE(at + 4));
  }
}

/** A message whose lists are empty and whose options are none. */
export const EMPTY_MESSAGE: FlatMessage = [0, 0, 0, 0, 0n, 0, 0, 0, 0, 0, 0, 0, 0, 0n, 0, 0n];

export function u32(...values: number[]): string {
  return Buffer.from(Int32Array.from(values).buffer).toString("latin1");
}
