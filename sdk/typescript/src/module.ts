/** The base classes of the four kinds of modules. */

import { show } from "./check.js";
import { Config } from "./config.js";
import type { Message } from "./message.js";
import type { Output } from "./output.js";
import type { Timer } from "./stream/keyed.js";
import type { Verdict } from "./verdict.js";

/**
 * The common base class of all kinds of modules.
 *
 * The broker creates an instance before any record. If that throws, the deployment fails. Any of
 * several instances may get the next record of a key, so use fields only for values that never
 * change.
 */
export abstract class Module {
  /** The deployment's configuration. Initializers of fields can use it. */
  protected readonly config: Config;

  constructor(config: Config = new Config()) {
    this.config = config;
  }
}

/** A module that returns a verdict for each record of its topics. */
export abstract class Consumer extends Module {
  /** Handles one record. An exception is a failed attempt, and the instance is kept. */
  abstract handle(message: Message): Verdict | Promise<Verdict>;
}

/** A consumer with state per key, timers and tables. */
export abstract class StreamModule extends Consumer {
  /**
   * Handles a timer that has become due. The state that it accesses is that of the timer's key,
   * from which the timer's own entry has been removed. A timer is retried, dead-lettered and
   * redriven like a record.
   */
  onTimer(timer: Timer): Verdict | Promise<Verdict> {
    throw new Error(`timer "${timer.name}" fired, but onTimer is not implemented`);
  }
}

/** A module that copies produced records to additional topics. */
export abstract class Router extends Module {
  /**
   * Returns the additional outputs for a record that is being produced. An exception rejects the
   * producer's whole batch.
   */
  abstract route(message: Message): readonly Output[] | Promise<readonly Output[]>;
}

/** A module that selects the records that a subscriber gets. */
export abstract class Filter extends Module {
  /** Returns whether the subscriber gets the record. An exception closes the subscription. */
  abstract matches(message: Message): boolean | Promise<boolean>;
}

/** The constructor of a module of any kind. */
export type ModuleClass = new (config: Config) => Consumer | Router | Filter;

export type Kind = "consumer" | "stream" | "router" | "filter";

/**
 * Returns the kind of a module's class. Throws if the value is no such class; `what` names it in
 * the error.
 */
export function kindOf(what: string, value: unknown): Kind {
  const prototype: unknown = typeof value === "function" ? value.prototype : undefined;
  if (prototype instanceof StreamModule) return "stream";
  if (prototype instanceof Router) return "router";
  if (prototype instanceof Filter) return "filter";
  if (!(prototype instanceof Consumer)) {
    const got = prototype ? "one that extends none of them" : show(value);
    throw new TypeError(
      `${what} must be a class that extends Consumer, StreamModule, Router or Filter, got ${got}`,
    );
  }
  if ("onTimer" in prototype) {
    throw new TypeError(`${what} has onTimer, so it must extend StreamModule instead of Consumer`);
  }
  return "consumer";
}
