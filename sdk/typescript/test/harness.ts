import { type Message, StreamModule, type Timer, type Verdict } from "@logmill/module";
import { type DriverOptions, type Failure, TestDriver } from "@logmill/module/testing";

/** Runs a stream module with these handlers on the topic `in`. */
export function drive(
  handle: (message: Message) => unknown,
  { onTimer, ...options }: Partial<DriverOptions> & { onTimer?: (timer: Timer) => Verdict } = {},
): TestDriver {
  class Module extends StreamModule {
    handle(message: Message) {
      return handle(message) as Verdict;
    }

    override onTimer(timer: Timer) {
      return onTimer ? onTimer(timer) : super.onTimer(timer);
    }
  }
  return new TestDriver(Module, { on: ["in"], ...options });
}

/** Returns the failure of a handler on a record with a key. */
export async function failure(handle: (message: Message) => unknown): Promise<Failure> {
  const result = await drive(handle).send("in", { key: "k", value: "{}" });
  if (result.kind !== "failed") throw new Error(`expected a failure, got ${result.kind}`);
  return result;
}
