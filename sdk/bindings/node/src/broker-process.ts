/** Finds the `logmill` program, and runs it as a temporary broker. */

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { accessSync, closeSync, constants, openSync, statSync } from "node:fs";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { delimiter, dirname, join, resolve } from "node:path";

const START_MS = 60_000;
/** The time to wait for the broker to stop. Its own shutdown takes at most 10 s. */
const STOP_MS = 30_000;
const LOG_FILE = "broker.log";

/**
 * A shell script that runs a command until its stdin is closed. It then stops its process group,
 * and removes the directory in its first argument. The operating system closes that stdin when the
 * test process dies, so even SIGKILL leaves no broker and no data behind.
 */
const SUPERVISOR = `
directory=$1
shift
"$@" </dev/null &
exec >/dev/null
trap '' TERM
read -r line
kill -TERM 0
wait
cd / && rm -rf "$directory"
`;

/** Environment variables by their names. */
export type Variables = Readonly<Record<string, string | undefined>>;

/**
 * The broker did not start or stop, a `logmill` command failed, or a wait timed out. The message has
 * the details, such as an error in the project file or in a module's build.
 */
export class BrokerError extends Error {
  override readonly name = "BrokerError";
}

/**
 * A broker with free ports, whose data and log are in a temporary directory.
 *
 * The broker is `logmill dev`, because that keeps compiled modules in the user's cache. It announces
 * itself only in its working directory, so the developer's commands do not find it.
 */
export class BrokerProcess {
  /** The broker's data directory. */
  readonly data: string;
  readonly #directory: string;
  readonly #supervisor: ChildProcess;

  /** Starts a broker, and waits until it is ready. */
  static async start(program: string, variables: Variables): Promise<BrokerProcess> {
    const directory = await mkdtemp(resolve(tmpdir(), "logmill-test-"));
    const broker = new BrokerProcess(directory, program, variables);
    if (await broker.#becomesReady()) return broker;

    const log = await broker.log();
    await broker.stop();
    throw new BrokerError(`the broker did not start:\n${log.trimEnd()}`);
  }

  private constructor(directory: string, program: string, variables: Variables) {
    this.#directory = directory;
    this.data = join(directory, "data");
    const command = [program, "dev", "--free-ports", "--data", this.data];
    const log = openSync(join(directory, LOG_FILE), "w");
    this.#supervisor = spawn("/bin/sh", ["-c", SUPERVISOR, "logmill-test", directory, ...command], {
      cwd: directory,
      env: variables,
      stdio: ["pipe", "pipe", log],
      detached: true,
    });
    closeSync(log);
  }

  /** Returns everything that the broker has logged. */
  log(): Promise<string> {
    return readFile(join(this.#directory, LOG_FILE), "utf8");
  }

  /** Stops the broker and removes its directory, unless that has been done. */
  async stop(): Promise<void> {
    const supervisor = this.#supervisor;
    if (supervisor.exitCode !== null || supervisor.signalCode !== null) return;

    const exited = once(supervisor, "exit");
    const timer = setTimeout(() => process.kill(-supervisor.pid!, "SIGKILL"), STOP_MS);
    supervisor.stdin!.end();
    const [, signal] = await exited;
    clearTimeout(timer);
    if (signal !== null) {
      await rm(this.#directory, { recursive: true, force: true });
      throw new BrokerError(`the broker did not stop in ${STOP_MS} ms, and was killed`);
    }
  }

  /** Waits for the broker's first output. Returns false if it exits or takes too long instead. */
  async #becomesReady(): Promise<boolean> {
    let timer: NodeJS.Timeout | undefined;
    const isReady = await new Promise<boolean>((settle, reject) => {
      timer = setTimeout(() => settle(false), START_MS).unref();
      this.#supervisor.once("error", reject);
      this.#supervisor.stdout!.on("data", () => settle(true)).once("end", () => settle(false));
    });
    clearTimeout(timer);
    return isReady;
  }
}

/**
 * Returns the absolute path of `program`. It defaults to the variable `LOGMILL`, and then to
 * `logmill`. A name without a slash is looked up in each `node_modules/.bin` from the working
 * directory upward, and then in `PATH`.
 */
export function findProgram(program: string | undefined): string {
  const name = program || process.env.LOGMILL || "logmill";
  const directories = name.includes("/") ? ["."] : programDirectories();
  const found = directories.map((directory) => resolve(directory, name)).find(isProgram);
  if (found !== undefined) return found;
  throw new BrokerError(
    `cannot find the program ${name}; install logmill, or set the variable LOGMILL to its path`,
  );
}

function programDirectories(): string[] {
  const directories = [];
  for (let directory = process.cwd(); ; directory = dirname(directory)) {
    directories.push(join(directory, "node_modules/.bin"));
    if (dirname(directory) === directory) break;
  }
  return [...directories, ...(process.env.PATH?.split(delimiter) ?? [])];
}

function isProgram(path: string): boolean {
  try {
    accessSync(path, constants.X_OK);
    return statSync(path).isFile();
  } catch {
    return false;
  }
}
