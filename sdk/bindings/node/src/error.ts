/** A call has failed. The client has already retried it after a lost connection. */
export class LogmillError extends Error {
  override readonly name = "LogmillError";
  /** The broker's code, such as `unknown topic`. Undefined if the client has found the problem. */
  readonly code: string | undefined;
  /** What to do, or else what the code means. */
  readonly hint: string | undefined;
  /** Whether the same call may succeed later. */
  readonly retryable: boolean;
  /** Whether the call certainly had no effect. Otherwise, a retry may apply it twice. */
  readonly noSideEffects: boolean;

  /** @internal */
  constructor(failure: Omit<LogmillError, "name">) {
    super(failure.message);
    this.code = failure.code;
    this.hint = failure.hint;
    this.retryable = failure.retryable;
    this.noSideEffects = failure.noSideEffects;
  }
}
