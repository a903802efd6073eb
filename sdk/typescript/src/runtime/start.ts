/**
 * The first file of a module's bundle. It prepares the globals before the user's code loads, and
 * offers the SDK's runtime to the code that the builder puts around the bundle.
 */

import { kindOf } from "../module.js";
import { type SourceTypes, setSourceTypes } from "../stream/layout.js";
import { createExports } from "./component.js";
import { replaceGlobals } from "./globals.js";
import { type LineMap, createLocator } from "./lines.js";
import { trackRejections } from "./promises.js";
import { type Properties, addPropertyEscapes } from "./regexp.js";
import { describe, parseStack, setLocator } from "./trace.js";

/**
 * The data that the builder passes to the runtime, and back. It is defined on the first line of the
 * bundle.
 */
declare const $logmill: {
  map: LineMap;
  properties: Properties;
  types: SourceTypes;
  runtime?: object;
};

setLocator(createLocator($logmill.map));
setSourceTypes($logmill.types);
replaceGlobals();
if (Object.keys($logmill.properties).length > 0) addPropertyEscapes($logmill.properties);
mapStacks();
trackRejections();
$logmill.runtime = { createExports, describe, kindOf };

/** Makes `error.stack` show source lines, rather than the bundle and the build's temporary files. */
function mapStacks(): void {
  const { get, set } = Object.getOwnPropertyDescriptor(Error.prototype, "stack") ?? {};
  // V8, in which the builder inspects the bundle, has no such accessor.
  if (!get || !set) return;
  Object.defineProperty(Error.prototype, "stack", {
    set,
    get(this: Error) {
      const frames = parseStack(String(get.call(this))).map((frame) => frame.text);
      return [`${this.name}: ${this.message}`, ...frames].join("\n");
    },
  });
}
