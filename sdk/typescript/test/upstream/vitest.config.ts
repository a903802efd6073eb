import { defineConfig } from "vitest/config";

/** Runs the test that is too slow for `npm test`. */
export default defineConfig({ test: { include: ["upstream/*.long.ts"] } });
