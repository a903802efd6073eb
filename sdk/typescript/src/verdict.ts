/** A consumer's decision on a record or timer. */

import { checkFields, checkInteger, mismatch } from "./check.js";
import { type CheckedOutput, type Output, checkOutput } from "./output.js";

declare const brand: unique symbol;

type Decision =
  | { readonly kind: "done"; readonly outputs: readonly CheckedOutput[] }
  | { readonly kind: "retry"; readonly reason: string; readonly afterMs: number | undefined }
  | { readonly kind: "dead-letter"; readonly reason: string }
  | { readonly kind: "drop"; readonly reason: string };

/** A consumer's decision on a record or timer. Create it with the functions of the same name. */
export type Verdict = Decision & { readonly [brand]: true };

/** The prototype of verdicts, whose fields were checked on the line that created them. */
class Checked {}

function create(decision: Decision): Verdict {
  return Object.assign(new Checked(), decision) as Verdict;
}

/** The verdict done, for outputs that have been checked. */
export function done(outputs: readonly CheckedOutput[]): Verdict {
  return { __proto__: Checked.prototype, kind: "done", outputs } as unknown as Verdict;
}

/** A reason is only shown, so it may have a lone surrogate, as from cutting a text short. */
function checkReason(reason: unknown): string {
  if (typeof reason !== "string") throw mismatch("a reason", "a string", reason);
  return reason;
}

export function verdictChecker(what: string): (value: unknown) => Verdict {
  return (value) => {
    if (value instanceof Checked) return value as Verdict;
    throw mismatch(what, "a verdict, such as Verdict.done()", value);
  };
}

const checkArgument = verdictChecker("an argument of Verdict.all");

/** Creates verdicts. */
export const Verdict = {
  /** The record is handled. Its outputs, state changes and requests are committed together. */
  done(...outputs: (Output | readonly Output[])[]): Verdict {
    if (outputs.length === 1 && !Array.isArray(outputs[0]))
      return done([checkOutput(outputs[0] as Output)]);
    const checked = [];
    for (let index = 0; index < outputs.length; index++) {
      const item = outputs[index];
      if (!Array.isArray(item)) checked.push(checkOutput(item as Output));
      else
        for (let at = 0; at < item.length; at++) {
          if (at in item) checked.push(checkOutput(item[at]));
        }
    }
    return done(checked);
  },

  /** Requests another attempt: after `afterMs`, at most 7 days, or else after the deployment's backoff. */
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

  /** The record cannot be processed, and becomes a dead letter. */
  deadLetter(reason: string): Verdict {
    return create({ kind: "dead-letter", reason: checkReason(reason) });
  },

  /** The record is only counted. */
  drop(reason: string): Verdict {
    return create({ kind: "drop", reason: checkReason(reason) });
  },

  /**
   * Combines the verdicts of several steps: done with the outputs of all, or else the first verdict
   * that is not done, which discards the changes of all.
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
