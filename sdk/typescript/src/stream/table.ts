/** Tables: topics whose latest value for each key a stream module can look up. */

import { type Data, checkData } from "../bytes.js";
import { checkFields, checkString } from "../check.js";
import { streamHost } from "../host.js";
import { type Schema, validate } from "../json.js";
import { CODEC_FIELDS, Codec, type CodecOptions, decode } from "./codec.js";

/** The latest value of each key of a topic. Values are JSON unless the options have a codec. */
export class Table<T = unknown> {
  readonly topic: string;
  readonly #codec: Codec<T>;

  constructor(topic: string, options: CodecOptions<T> = {}) {
    checkFields("the options of a table", options, CODEC_FIELDS);
    this.topic = checkString("a topic", topic);
    const { codec = Codec.json<T>(), schema } = options;
    this.#codec = schema === undefined ? codec : validating(codec, schema);
  }

  /**
   * Returns the latest value of a key of at most 4 KiB, or undefined if the key has none or its
   * last record is a tombstone. If the topic is not one of the deployment's tables, the attempt
   * fails as `not-granted`.
   */
  get(key: Data): T | undefined {
    const bytes = streamHost("tables").lookUp(this.topic, checkData("a key", key));
    return bytes && decode(this.#codec, this.topic, bytes, "table");
  }
}

function validating<T>(codec: Codec<T>, schema: Schema<T>): Codec<T> {
  return { ...codec, decode: (bytes) => validate(codec.decode(bytes), schema) };
}
