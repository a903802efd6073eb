/**
 * The error of a failed call. If the connection was lost, the client has already retried the call.
 */
export class LogmillError extends Error {
  override readonly name = "LogmillError";
  /**
   * The broker's error code, such as `unknown topic`, or undefined if the client has found the
   * problem.
   */
  readonly code: string | undefined;
  /** Advice on what to do, or else an explanation of the error code. */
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
