"use strict";

// The console's only script. It draws the charts, and keeps the content of a live page up to date
// while the page is visible: the server sends each new version as a server-sent event, which is
// morphed into the existing elements.

// The content of a live page, or null if this page does not update.
const main = document.querySelector("main[data-live]");
// The EventSource that receives the new versions of `main`.
let updates;
// The time at which the broker last confirmed the content of `main`.
let confirmedAt = Date.now();
// The timers that run unless the broker confirms the content again.
let silenceTimers = [];
// The broker confirms the content every two seconds. After these times without that, the page says
// that it is outdated, and replaces a connection that may be dead.
const OUTDATED_MS = 8000;
const RECONNECT_MS = 30_000;
// The time for which the notice about an action stays even if the page has changed.
const NOTICE_MS = 5000;

// The uPlot instance of each chart element.
const plots = new Map();
// Returns a function that reads a CSS variable, so that a redraw follows the color scheme.
const color = name => () => getComputedStyle(document.body).getPropertyValue(name);
// Formats seconds since 1970 as the first `length` characters of HH:MM:SS, in UTC.
const clock = (seconds, length) => new Date(seconds * 1000).toISOString().slice(11, 11 + length);
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const sizeOf = chart => ({ width: chart.clientWidth, height: chart.clientHeight });
const resizes = new ResizeObserver(entries => {
  for (const { target } of entries) plots.get(target)?.setSize(sizeOf(target));
});

// Draws `data`, an array of times and an array of values, in a chart element, and returns the plot.
function createPlot(chart, data) {
  const hover = Object.assign(document.createElement("output"), { hidden: true });
  const showHover = ({ cursor: { idx }, data: [times, values] }) => {
    hover.hidden = values[idx] === undefined;
    if (!hover.hidden) hover.textContent = `${clock(times[idx], 8)} · ${values[idx].toLocaleString("en")}${chart.dataset.unit}`;
  };
  const axis = { stroke: color("--soft"), font: "11px system-ui, sans-serif", grid: { stroke: color("--line"), width: 1 }, ticks: { show: false }, gap: 4 };
  const plot = new uPlot({
    ...sizeOf(chart),
    padding: [8, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false } },
    scales: {
      // At least five minutes, so that the axis has labels right after a start.
      x: { time: false, range: ({ data: [times] }) => [Math.min(times[0], times.at(-1) - 300), times.at(-1)] },
      y: { range: (_, __, max) => [0, max > 0 ? max * 1.1 : 1] },
    },
    axes: [
      { ...axis, size: 22, space: 50, incrs: [60, 120, 300, 600, 900, 1800, 3600], values: (_, ticks) => ticks.map(at => clock(at, 5)) },
      { ...axis, size: 40, space: 24, values: (_, ticks) => ticks.map(compact.format) },
    ],
    series: [{}, { stroke: color("--accent"), width: 1.5, points: { show: plot => plot.data[0].length === 1 } }],
    hooks: { setCursor: [showHover] },
  }, data, chart);
  chart.append(hover);
  resizes.observe(chart);
  return plot;
}

// Draws new charts, updates existing ones in place, and releases those that are gone.
function drawCharts() {
  for (const [chart, plot] of plots) {
    if (chart.isConnected) continue;
    resizes.unobserve(chart);
    plot.destroy();
    plots.delete(chart);
  }
  for (const chart of document.querySelectorAll(".chart")) {
    const { end, step, values } = chart.dataset;
    if (!values && !plots.has(chart)) continue;
    const samples = values.split(" ").map(Number);
    const data = [samples.map((_, index) => end - (samples.length - 1 - index) * step), samples];
    if (plots.has(chart)) plots.get(chart).setData(data);
    else plots.set(chart, createPlot(chart, data));
  }
}

// Whether a live update may replace `node` with `next`. It leaves a form alone once the user has
// typed in it, submitted it or unfolded it, so that it does what the user has read.
function shouldMorph(node, next) {
  // A chart takes only the new data, and keeps its canvas and cursor.
  if (plots.has(node)) {
    Object.assign(node.dataset, next.dataset);
    return false;
  }
  return !(node instanceof HTMLFormElement && (node.dataset.touched || node.closest("details[open]")));
}

const morphing = {
  morphStyle: "innerHTML",
  ignoreActiveValue: true,
  callbacks: {
    // Preserve form input and expanded sections.
    beforeNodeMorphed: shouldMorph,
    beforeAttributeUpdated: (name, node) => !(name === "open" && node instanceof HTMLDetailsElement),
  },
};

// Says that the content may be outdated, and why. Without a reason, removes that message.
function showOutdated(reason) {
  const message = document.getElementById("outdated");
  message.hidden = !reason;
  message.textContent = reason ? `${reason} This page shows the state at ${clock(confirmedAt / 1000, 8)} UTC.` : "";
}

const showOffline = () => showOutdated("The broker doesn't answer. Trying again…");

// A frozen broker or a lost network leaves the connection open, so only the silence reveals it.
function watchSilence(isExpectingEvents) {
  silenceTimers.forEach(clearTimeout);
  silenceTimers = isExpectingEvents ? [setTimeout(showOffline, OUTDATED_MS), setTimeout(follow, RECONNECT_MS)] : [];
}

function confirmContent() {
  confirmedAt = Date.now();
  showOutdated();
  watchSilence(true);
}

// Hides the notice about the user's last action, which a change of the page may contradict.
function expireNotice() {
  const hide = () => document.getElementById("notice")?.classList.add("expired");
  setTimeout(hide, NOTICE_MS - performance.now());
}

// Subscribes to the updates of a live page while it is visible, and unsubscribes otherwise.
function follow() {
  updates?.close();
  watchSilence(main && !document.hidden);
  if (!main || document.hidden) return;
  updates = new EventSource(location.href);
  let hasFollowed = false;
  updates.onopen = () => {
    hasFollowed = true;
  };
  updates.onmessage = event => {
    const before = main.textContent;
    Idiomorph.morph(main, event.data, morphing);
    if (main.textContent !== before) expireNotice();
    drawCharts();
    confirmContent();
  };
  updates.addEventListener("unchanged", confirmContent);
  updates.onerror = () => {
    // Unless closed, the browser reconnects automatically.
    if (updates.readyState !== EventSource.CLOSED) return showOffline();
    watchSilence(false);
    showOutdated("The updates have stopped; reload to try again.");
    check(hasFollowed);
  };
}

// Reloads the page once the broker is back, possibly to sign in again. A page whose stream never
// opened is too large or exceeds the stream limit, so it reloads only on a redirect.
async function check(hasFollowed) {
  const response = await fetch(location.href, { method: "HEAD" }).catch(() => undefined);
  if (!response || response.status >= 500) {
    showOffline();
    setTimeout(check, 3000, true);
  } else if (hasFollowed || response.redirected) {
    location.reload();
  }
}

document.addEventListener("visibilitychange", follow);
document.addEventListener("input", event => {
  if (event.target.form) event.target.form.dataset.touched = "yes";
});
document.addEventListener("submit", event => {
  event.target.dataset.touched = "yes";
});
// A form that is folded again catches up with the updates that it has missed.
document.addEventListener("toggle", ({ target }) => {
  if (!target.open && target.querySelector("form")) follow();
}, true);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => plots.forEach(plot => plot.redraw(false)));
drawCharts();
follow();

// Links from `logmill console` carry the token in the URL fragment, which browsers never send.
const signIn = document.getElementById("sign-in");
if (signIn && location.hash.length > 1) {
  signIn.token.value = location.hash.slice(1);
  history.replaceState(null, "", location.pathname + location.search);
  signIn.requestSubmit();
}
