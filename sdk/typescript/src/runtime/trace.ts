/**
 * Describes a thrown value: its type, message, location, stack and causes.
 *
 * The module's log gets the *complete* trace. A failed attempt gets the *detail*, which is
 * shortened to the 1 KiB that the broker keeps.
 */

import { byteLength } from "../bytes.js";
import { inspect } from "../format.js";

/** The most bytes of a failed attempt's error that the broker keeps. */
const DETAIL_BYTES_MAX = 1024;
// The limits in the detail on the error's message, on the message of each cause, and on a type.
const MESSAGE_BYTES_MAX = 400;
const CAUSE_BYTES_MAX = 150;
const TYPE_BYTES_MAX = 80;
/** The limit on the messages of an error and all its causes in the log. A call may log 64 KiB. */
const LOG_MESSAGES_BYTES_MAX = 32 << 10;
/** The most causes of an error that are shown. The limit also stops at a cycle of causes. */
const CAUSES_MAX = 8;

/** A line of a source file, whose path is relative to the package root. */
export interface Location {
  readonly file: string;
  readonly line: number;
}

/** Maps a position in a stack to its source. Returns undefined for the SDK and the engine. */
export type Locator = (file: string, line: number, column: number) => Location | undefined;

let locate: Locator = () => undefined;

export function setLocator(locator: Locator): void {
  locate = locator;
}

interface Frame extends Location {
  /** The name of the frame's function, or empty if it has none. */
  readonly name: string;
  /** The frame's line in a printed stack. */
  readonly text: string;
}

/** The part of a trace that describes one error: the thrown one, or one of its causes. */
interface Section {
  readonly type: string;
  readonly message: string;
  /**
   * The location of the innermost frame in the user's code, in parentheses, or empty if there is no
   * frame.
   */
  readonly where: string;
  readonly frames: string[];
}

const V8_FRAME = /^\s+at (?:async )?(?:(.*?) \()?(.+?):(\d+)(?::(\d+))?\)?$/;
const SPIDERMONKEY_FRAME = /^(?:async\*)?([^@]*)@(.+):(\d+):(\d+)$/;

/** Returns the frames of a stack that have a source, innermost first. */
export function parseStack(stack: string, locator = locate): Frame[] {
  return stack.split("\n").flatMap((text) => {
    const match = V8_FRAME.exec(text) ?? SPIDERMONKEY_FRAME.exec(text);
    const location = match && locator(match[2]!, Number(match[3]), Number(match[4] ?? 1));
    if (!location) return [];
    // The bundler names the wrapper of a CommonJS file by its path, and SpiderMonkey a closure by its parents.
    const name = match[1]?.replace(/[/<]+$/, "") ?? "";
    const place = `${location.file}:${location.line}`;
    return [
      {
        ...location,
        name,
        text: /^[^/]+$/.test(name) ? `    at ${name} (${place})` : `    at ${place}`,
      },
    ];
  });
}

function toSection(thrown: unknown): Section {
  const error = thrown as Partial<Error> | null | undefined;
  if (typeof error?.message !== "string") {
    const message = typeof thrown === "string" ? thrown : inspect(thrown);
    return {
      type: `Thrown ${thrown === null ? "null" : typeof thrown}`,
      message,
      where: "",
      frames: [],
    };
  }

  // The stack begins with the message, whose lines may look like frames.
  const stack = String(error.stack ?? "").replace(`: ${error.message}\n`, "\n");
  const frames = parseStack(stack);
  // Unlike V8, SpiderMonkey begins the stack in the constructors of the error's own classes.
  while (frames[0] && isConstructorOf(error, frames[0].name)) frames.shift();
  const first = frames.find((frame) => !frame.file.includes("node_modules/")) ?? frames[0];

  // Most subclasses of Error don't set a name.
  const type = error.name && error.name !== "Error" ? error.name : error.constructor?.name;
  return {
    type: String(type || "Error"),
    message: error.message,
    where: first ? ` (${first.file}:${first.line})` : "",
    frames: frames.map((frame) => frame.text),
  };
}

function isConstructorOf(error: object, name: string): boolean {
  for (let parent = Object.getPrototypeOf(error); parent; parent = Object.getPrototypeOf(parent)) {
    // The bundler may have renamed `Name` to `_Name` or `Name2`.
    const own = parent.constructor?.name;
    if (own && (own === name || own === name.replace(/^_|\d+$/g, ""))) return true;
  }
  return false;
}

/** Describes a thrown value, and then each of its causes. */
function toSections(thrown: unknown): Section[] {
  const sections: Section[] = [];
  try {
    do {
      sections.push(toSection(thrown));
      const error = thrown as Partial<AggregateError> | null | undefined;
      thrown = error?.cause ?? (error instanceof AggregateError ? error.errors[0] : undefined);
    } while (thrown !== undefined && sections.length <= CAUSES_MAX);
  } catch {
    // A getter or proxy has thrown.
    sections.push({
      type: "Error",
      message: "the thrown value cannot be read",
      where: "",
      frames: [],
    });
  }
  return sections.map((section, index) => withoutFramesOf(sections[index - 1], section));
}

/** Omits the outer frames that a cause shares with the error that wraps it. */
function withoutFramesOf(wrapper: Section | undefined, cause: Section): Section {
  const shared = new Set(wrapper?.frames);
  const frames = [...cause.frames];
  while (frames.length > 0 && shared.has(frames.at(-1)!)) frames.pop();
  return { ...cause, frames };
}

function render(sections: Section[]): string {
  const texts = sections.map(({ type, message, where, frames }) =>
    [`${type}${message && ": "}${message}${where}`, ...frames].join("\n"),
  );
  return texts.join("\nCaused by: ");
}

/** Puts a text on one line of at most `bytesMax` bytes. */
function shorten(text: string, bytesMax: number): string {
  const line = text.slice(0, 8 * bytesMax).replace(/\s*[\r\n]\s*/g, " ");
  if (text.length <= 8 * bytesMax && byteLength(line) <= bytesMax) return line;
  const { read } = new TextEncoder().encodeInto(line, new Uint8Array(bytesMax - 3));
  return `${line.slice(0, read)}...`;
}

/** Keeps about `kept` frames, mostly inner ones, and replaces the others with a note. */
function omitMiddle(frames: string[], kept: number): string[] {
  if (frames.length <= kept + 1) return frames;
  const outer = Math.floor(kept / 3);
  const omitted = `    ... ${frames.length - kept} frames omitted`;
  return [...frames.slice(0, kept - outer), omitted, ...frames.slice(frames.length - outer)];
}

/**
 * Renders a trace in at most `DETAIL_BYTES_MAX` bytes: shortens its messages, then omits more and
 * more frames, and finally causes.
 */
function fit(complete: Section[]): string {
  const sections = complete.map((section, index) => ({
    ...section,
    type: shorten(section.type, TYPE_BYTES_MAX),
    message: shorten(section.message, index === 0 ? MESSAGE_BYTES_MAX : CAUSE_BYTES_MAX),
  }));
  for (;;) {
    for (const kept of [30, 18, 12, 9, 6, 3, 1, 0]) {
      const text = render(
        sections.map((section) => ({ ...section, frames: omitMiddle(section.frames, kept) })),
      );
      if (byteLength(text) <= DETAIL_BYTES_MAX) return text;
    }
    if (sections.length === 1) return render([{ ...sections[0]!, frames: [] }]);
    // The root cause is the last to go.
    sections.splice(1, 1);
  }
}

/**
 * Renders a trace for the log. It shortens only a message that would push the frames out of the
 * log.
 */
function renderComplete(sections: Section[]): string {
  const bytesMax = Math.floor(LOG_MESSAGES_BYTES_MAX / sections.length);
  return render(
    sections.map((section) =>
      byteLength(section.message) > bytesMax
        ? { ...section, message: shorten(section.message, bytesMax) }
        : section,
    ),
  );
}

export function completeTrace(thrown: unknown): string {
  return renderComplete(toSections(thrown));
}

/** Returns the complete trace for the log, and at most 1 KiB of it for the failed attempt. */
export function describe(thrown: unknown): { complete: string; detail: string } {
  const sections = toSections(thrown);
  return { complete: renderComplete(sections), detail: fit(sections) };
}

/** Puts a message on one line that ends with the location of a thrown value. */
export function withLocation(message: string, thrown: unknown): string {
  return shorten(message, MESSAGE_BYTES_MAX) + toSections(thrown)[0]!.where;
}
