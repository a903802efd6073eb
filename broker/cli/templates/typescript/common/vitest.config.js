export default {
  test: {
    dir: "src",
    pool: "threads",
    // Bundling the SDK is several times faster than transforming each of its files.
    deps: {
      optimizer: {
        ssr: {
          enabled: true,
          force: true,
          include: ["@logmill/module", "@logmill/module/testing"],
        },
      },
    },
  },
};
