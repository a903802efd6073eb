/**
 * Ends a run of a handler whose promise will never settle, because it waits for an HTTP call.
 *
 * Other promises of that run may still be at work, as in `Promise.all`. They must finish first, or they
 * would continue with the host of the next run. In a component, the event loop ensures that. In Node,
 * the run ends once no promise job is left and `crypto.subtle`, which uses threads, is idle.
 */

import { replaceProperties } from "../runtime/globals.js";
import { nextTask } from "./settle.js";

const CRYPTO_METHODS = ["digest", "importKey", "sign", "verify"] as const;

/** The means to end one run of a handler without waiting for its promise. */
export class Suspension {
  isSuspended = false;
  #notify = (): void => {};
  /** A promise that resolves at the first call of `suspend`. */
  readonly begun = new Promise<void>((resolve) => (this.#notify = resolve));
  /** A promise that resolves once all operations of `crypto.subtle` so far have finished. */
  #cryptoIdle: Promise<unknown> = Promise.resolve();

  /** Ends the run, and returns the `pending` progress for the HTTP call that caused this. */
  suspend(): { kind: "pending" } {
    this.isSuspended = true;
    this.#notify();
    return { kind: "pending" };
  }

  /**
   * Tracks the operations of `crypto.subtle`, and makes them finish in order, as in a component.
   * Returns a function that stops this.
   */
  trackCrypto(): () => void {
    const { subtle } = crypto;
    return replaceProperties(
      CRYPTO_METHODS.map((name) => {
        const original = subtle[name];
        const tracked = (...args: unknown[]) => {
          const result: Promise<unknown> = Reflect.apply(original, subtle, args);
          this.#cryptoIdle = Promise.allSettled([this.#cryptoIdle, result]);
          return this.#cryptoIdle.then(() => result);
        };
        return [subtle, name, tracked];
      }),
    );
  }

  /** Waits until the other promises of the run have nothing left to do. */
  async drain(): Promise<void> {
    let awaited;
    do {
      awaited = this.#cryptoIdle;
      await awaited;
      await nextTask();
    } while (awaited !== this.#cryptoIdle);
  }
}
