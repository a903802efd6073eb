/** Verdicts: the decisions of a consumer on its records and timers. */

import { checkFields, checkInteger, mismatch } from "./check.js";
import { type CheckedOutput, type Output, checkOutput } from "./output.js";

/**
 * Keeps the type checker from accepting a plain object as a verdict. It does not exist at run time.
 */
declare const brand: unique symbol;

type Decision =
  | { readonly kind: "done"; readonly outputs: readonly CheckedOutput[] }
  | { readonly kind: "retry"; readonly reason: string; readonly afterMs: number | undefined }
  | { readonly kind: "dead-letter"; readonly reason: string }
  | { readonly kind: "drop"; readonly reason: string };

/**
 * A consumer's decision on a record or timer. Create it with `Verdict.done` or a similar function.
 */
export type Verdict = Decision & { readonly [brand]: true };

/**
 * The class of all verdicts, by which the SDK recognizes that their fields were checked when they
 * were created.
 */
class Checked {}

function create(decision: Decision): Verdict {
  return Object.assign(new Checked(), decision) as Verdict;
}

/** Creates the verdict done, for outputs that have already been checked. */
export function done(outputs: readonly CheckedOutput[]): Verdict {
  return { __proto__: Checked.prototype, kind: "done", outputs } as unknown as Verdict;
}

/**
 * Returns `reason` if it is a string. A reason is only displayed, so it may have a lone surrogate,
 * as from cutting a text short.
 */
function checkReason(reason: unknown): string {
  if (typeof reason !== "string") throw mismatch("a reason", "a string", reason);
  return reason;
}

/**
 * Returns a function that throws unless its argument is a verdict. `what` names the argument in the
 * error.
 */
export function verdictChecker(what: string): (value: unknown) => Verdict {
  return (value) => {
    if (value instanceof Checked) return value as Verdict;
    throw mismatch(what, "a verdict, such as Verdict.done()", value);
  };
}

const checkArgument = verdictChecker("an argument of Verdict.all");

/** Creates verdicts. */
export const Verdict = {
  /**
   * Creates the verdict for a handled record. Its outputs, state changes and requests are committed
   * together.
   */
  done(...outputs: (Output | readonly Output[])[]): Verdict {
    if (outputs.length === 1 && !Array.isArray(outputs[0])) {
      return done([checkOutput(outputs[0] as Output)]);
    }

    const checked = [];
    for (let index = 0; index < outputs.length; index++) {
      const item = outputs[index];
      if (Array.isArray(item)) {
        for (let at = 0; at < item.length; at++) {
          // Skips the holes of a sparse array.
          if (at in item) checked.push(checkOutput(item[at]));
        }
      } else {
        checked.push(checkOutput(item as Output));
      }
    }
    return done(checked);
  },

  /**
   * Creates a verdict that requests another attempt: after `afterMs`, which may be at most 7 days,
   * or else after the deployment's backoff.
   */
  retry(reason: string, options: { afterMs?: number | undefined } = {}): Verdict {
    checkFields("the options of a retry", options, ["afterMs"]);
    const { afterMs } = options;
    return create({
      kind: "retry",
      reason: checkReason(reason),
      // A computed backoff is rarely a whole number.
      afterMs:
        afterMs === undefined
          ? afterMs
          : checkInteger("afterMs", afterMs > 0 ? Math.ceil(afterMs) : afterMs),
    });
  },

  /**
   * Creates the verdict for a record that cannot be processed, and becomes a dead letter at once.
   */
  deadLetter(reason: string): Verdict {
    return create({ kind: "dead-letter", reason: checkReason(reason) });
  },

  /**
   * Creates a verdict that skips the record. The broker only counts it, and discards the state
   * changes.
   */
  drop(reason: string): Verdict {
    return create({ kind: "drop", reason: checkReason(reason) });
  },

  /**
   * Combines the verdicts of several steps of a handler. If all are done, the result is done with
   * the outputs of all. Otherwise it is the first verdict that is not done, which discards the
   * changes of all steps.
   */
  all(...verdicts: Verdict[]): Verdict {
    let outputs: CheckedOutput[] = [];
    for (let index = 0; index < verdicts.length; index++) {
      const verdict = checkArgument(verdicts[index]);
      if (verdict.kind !== "done") return verdict;
      outputs = outputs.concat(verdict.outputs);
    }
    return done(outputs);
  },
};
