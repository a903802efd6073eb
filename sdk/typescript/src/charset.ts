/** Decodes the body of an HTTP response, by the Encoding Standard of the WHATWG. */

const CHARSET = /[;,]\s*charset\s*=\s*"?([^";,\s]*)/i;

/**
 * Decodes a body from the encoding that its byte order mark or else its content type names. The
 * default is UTF-8. Throws if the body is not valid in that encoding.
 */
export function decodeBody(body: Uint8Array, contentType: string): string {
  const label = markedEncoding(body) ?? CHARSET.exec(contentType)?.[1] ?? "utf-8";
  const decoder = decoderFor(label);
  try {
    // Except in a stream, some versions of Node.js decode windows-1252 as if it were Latin-1.
    return decoder.decode(body, { stream: true }) + decoder.decode();
  } catch {
    throw new TypeError(`the body is not ${decoder.encoding === "utf-8" ? "UTF-8" : label}`);
  }
}

function markedEncoding(body: Uint8Array): string | undefined {
  if (body[0] === 0xef && body[1] === 0xbb && body[2] === 0xbf) return "utf-8";
  if (body[0] === 0xff && body[1] === 0xfe) return "utf-16le";
  if (body[0] === 0xfe && body[1] === 0xff) return "utf-16be";
  return undefined;
}

/** Returns the decoder for a charset, which is that of UTF-8 for an unknown one. */
function decoderFor(label: string): InstanceType<typeof TextDecoder> {
  try {
    return new TextDecoder(label, { fatal: true });
  } catch {
    return new TextDecoder("utf-8", { fatal: true });
  }
}
