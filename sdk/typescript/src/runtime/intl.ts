/**
 * Makes the polyfills of `Intl` throw for a locale without data. They would silently use English,
 * although a unit test in Node has all locales. In a bundle, this file follows the polyfills.
 */

interface Formatter {
  supportedLocalesOf?(locales: unknown): string[];
}

const members = Intl as unknown as Record<string, Formatter & (new (...args: unknown[]) => object)>;

for (const name of Object.getOwnPropertyNames(members)) {
  const formatter = members[name]!;
  if (!formatter.supportedLocalesOf) continue;
  const check = ([locales]: unknown[]): void => {
    const wanted = [locales ?? []].flat();
    if (wanted.length === 0 || formatter.supportedLocalesOf!(wanted).length > 0) return;
    const file = `@formatjs/intl-${name.toLowerCase()}/locale-data/${wanted[0]}.js`;
    throw new Error(
      `Intl.${name} has no data for ${wanted[0]} in this module; import it, such as "${file}"`,
    );
  };
  members[name] = new Proxy(formatter, {
    construct(target, args, newTarget) {
      check(args);
      return Reflect.construct(target, args, newTarget);
    },
    apply(target, self, args) {
      check(args);
      return Reflect.apply(target, self, args);
    },
  });
}

// Tests the polyfill, since libraries would hide its exceptions. This also fills its caches before
// the first call.
if (members.DateTimeFormat) {
  const options = { timeZone: "America/New_York", timeZoneName: "longOffset" } as const;
  const text = new Intl.DateTimeFormat("en-US", options).format(0);
  if (!text.endsWith("GMT-05:00"))
    throw new Error(`the polyfill of Intl is faulty: it returned ${text}`);
}

export {};
