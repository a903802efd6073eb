/** Tracks the producers with unflushed records and the members of groups, to finish them at the end. */

import { type Handle, run } from "./native.js";

/** The client and the last request of each. */
export const unfinished = new Map<Handle, { client: Handle; request: string }>();

/** Flushes or closes an object. If that is aborted, its client repeats it when it closes. */
export async function finish(handle: Handle, request: string, signal?: AbortSignal): Promise<void> {
  const entry = unfinished.get(handle);
  unfinished.delete(handle);
  try {
    await run(handle.call(request), signal);
  } catch (error) {
    if (entry && signal?.aborted) unfinished.set(handle, entry);
    throw error;
  }
}

/** Finishes the objects of a client, or of all. Throws the first failure. */
export async function finishAll(client?: Handle): Promise<void> {
  const found = [...unfinished].filter(([, entry]) => !client || entry.client === client);
  const results = found.map(([handle, { request }]) => finish(handle, request));
  await Promise.allSettled(results);
  await Promise.all(results);
}

// A failure is an unhandled rejection.
process.on("beforeExit", () => void finishAll());
