// Tests the console in a browser: visits every page and clicks each button once.
//
// Usage: node browse.js LINK. NODE_PATH has playwright-core and axe-core, CHROMIUM is the browser, and BROKER_PID the broker's process.
// With SCREENSHOTS, pictures go to that directory. Prints each problem on a line; exits with 1 if there are any.
"use strict";
const { chromium } = require("playwright-core");
const axe = require("axe-core").source;

const PAGES = [
  "/", "/topics", "/topics/in", "/topics/in?from=earliest", "/topics/in/0/0", "/topics/in/0/1", "/deployments", "/deployments/triage",
  "/dead-letters", "/dead-letters/triage", "/dead-letters/triage/0/0", "/replays", "/groups", "/groups/billing", "/cluster",
  "/topology", "/topology?focus=triage", "/deployments/ledger", "/dead-letters/ledger", "/dead-letters/ledger/0/0", "/topics/payments/0/0",
];
const SEARCH = "/topics/orders/search?where=value.amount+>=+10";
const STATE = "/deployments/users/state";
PAGES.push(SEARCH, `${SEARCH}+=`, "/state", STATE, `${STATE}?key=anna`, "/timeline", "/timeline?key=anna", "/timeline?key=busy");
PAGES.push("/deployments/users", "/deployments/stage-4");
const SCREENS = { laptop: { width: 1366, height: 768 }, phone: { width: 390, height: 844 } };
const problems = [];
let where = "";
const problem = text => problems.push(`${where}: ${text}`);

// Runs in the page. Describes each horizontal overflow of the page or of a panel. A panel scrolls by itself, so its
// overflow hides content without widening the page.
async function findOverflows() {
  // Charts follow a new width in the next frame.
  await new Promise(resolve => requestAnimationFrame(() => requestAnimationFrame(resolve)));
  const found = [];
  for (const element of [document.documentElement, ...document.querySelectorAll(".panel")]) {
    const excess = element.scrollWidth - element.clientWidth;
    const name = element.matches(".panel") ? `the panel ${JSON.stringify(element.innerText.slice(0, 40))}` : "the page";
    if (excess > 0) found.push(`${name} is ${excess} pixels too wide`);
  }
  return found;
}

async function look(page, path) {
  await page.goto(path);
  for (const colorScheme of ["light", "dark"]) {
    await page.emulateMedia({ colorScheme });
    await page.evaluate(axe);
    const { violations } = await page.evaluate(() => axe.run({ runOnly: ["wcag2a", "wcag2aa"] }));
    for (const { id, nodes } of violations) problem(`${colorScheme}: ${id}: ${nodes[0].html.slice(0, 200)} ${nodes[0].failureSummary}`);
  }
  for (const [name, size] of Object.entries(SCREENS)) {
    await page.setViewportSize(size);
    for (const text of await page.evaluate(findOverflows)) problem(`on a ${name}, ${text}`);
  }
  await page.setViewportSize({ width: 1280, height: 900 });
  await page.emulateMedia({ colorScheme: "light" });
}

// Clicks a button, and waits for the confirmation page.
async function click(page, path, name, done) {
  where = `${path}: ${name}`;
  await page.goto(path);
  await page.getByRole("button", { name, exact: true }).first().click();
  await page.getByRole("status").filter({ hasText: done }).waitFor();
}

async function searchAndBrowseState(page) {
  const save = name => process.env.SCREENSHOTS && page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}.png` });
  where = "search a topic";
  await page.goto("/topics/orders");
  await page.getByLabel("Expression").fill("value.amount = 60");
  await page.getByRole("button", { name: "Search" }).click();
  await page.getByRole("alert").filter({ hasText: "1:14" }).waitFor();
  await page.getByLabel("Expression").fill("value.amount >= 60");
  await page.getByRole("button", { name: "Search" }).click();
  await page.getByRole("heading", { name: "50 matching records" }).waitFor();
  if (await page.locator("main[data-live]").count()) problem("the search is repeated");
  await save("search");
  await page.getByRole("link", { name: "Search older records" }).click();
  await page.getByRole("heading", { name: "10 more matching records" }).waitFor();
  await page.locator("table a").first().click();
  await page.getByRole("heading", { name: "Lineage" }).waitFor();

  where = "browse state";
  await page.getByRole("navigation").getByRole("link", { name: "State" }).click();
  await page.getByRole("link", { name: "users" }).click();
  await page.getByRole("link", { name: "anna", exact: true }).click();
  await page.getByText('"items": 2').waitFor();
  await save("state");
  await page.getByRole("link", { name: "Show the complete value" }).click();
  await page.getByRole("heading", { name: "1 value, 4.9 KiB" }).waitFor();

  where = "timeline of a key";
  await page.getByRole("link", { name: "Timeline of this key" }).click();
  await page.waitForURL("**/timeline?key=anna");
  for (const text of ["clicks", "cart", "remind"]) await page.getByRole("listitem").filter({ hasText: text }).first().waitFor();
  if (await page.locator("main[data-live]").count()) problem("the search is repeated");
  await save("timeline");

  where = "timeline of a busy key";
  await page.goto("/timeline?key=busy");
  const height = await page.evaluate(() => document.documentElement.scrollHeight);
  if (height > 2500) problem(`it is ${height} pixels tall`);
  await page.locator(".timeline summary").first().click();
  await page.getByRole("link", { name: /^visits\/0@/ }).first().waitFor();
}

async function followTopology(page) {
  where = "topology";
  await page.goto("/topology");
  const node = path => page.locator(`.graph a[href="${path}"]`);
  const [source, module] = [await node("/topics/in").boundingBox(), await node("/deployments/triage").boundingBox()];
  if (source.y + source.height >= module.y) problem("a topic is not above its reader");
  await page.locator(".graph .api", { hasText: "tax.example" }).waitFor();
  await page.locator(".graph .warn", { hasText: "ledger" }).getByText("dead letters").waitFor();
  await node("/topics/triage.dlq").waitFor();
  if (await node("/topics/mails.dlq").count() > 0) problem("an empty dead-letter topic is shown");
  await node("/topology?focus=ledger").click();
  await page.getByRole("heading", { name: "Topology around ledger" }).waitFor();
  if (await node("/deployments/triage").count() > 0) problem("an unrelated node is shown");
  await node("/deployments/ledger").click();
  await page.waitForURL("**/deployments/ledger");
}

async function hoverChart(page) {
  where = "chart";
  await page.goto("/");
  const chart = page.locator("#chart-produced");
  // The first rate needs two samples.
  await chart.locator(".u-over").hover({ timeout: 60_000 });
  const value = chart.locator("output").filter({ hasText: /^\d\d:\d\d:\d\d · [\d.,]+\/s$/ });
  await value.waitFor();
  if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/overview.png` });
  const [times, rates] = await chart.evaluate(element => plots.get(element).axes.map(axis => axis._values));
  if (!/^\d\d:\d\d$/.test(times[0]) || rates[0] !== "0" || rates.length < 2) problem(`axes: ${times} and ${rates}`);
  const canvas = await chart.locator("canvas").elementHandle();
  // Returns whether the value is still shown, or undefined if the chart has moved away from the pointer.
  const hoverAcrossUpdate = async () => {
    const { y } = await chart.boundingBox();
    await chart.locator(".u-over").hover();
    const end = await chart.getAttribute("data-end");
    await page.locator(`#chart-produced:not([data-end="${end}"])`).waitFor({ timeout: 60_000 });
    const isShown = await value.isVisible();
    return (await chart.boundingBox()).y === y ? isShown : undefined;
  };
  // It moves once, when the queue's lack of a worker becomes a problem.
  if (!(await hoverAcrossUpdate() ?? await hoverAcrossUpdate())) problem("an update removed the hover value");
  if (!await canvas.evaluate(element => element.isConnected)) problem("an update replaced the canvas");
  await page.setViewportSize({ width: 1000, height: 900 });
  await page.waitForFunction(element => element.clientWidth === element.closest(".chart").clientWidth, canvas);
  await page.setViewportSize({ width: 1280, height: 900 });
}

async function readTrace(page) {
  for (const path of ["/dead-letters/ledger/0/0", "/dead-letters/ledger", "/deployments/ledger", "/topics/payments/0/0"]) {
    where = `${path}: trace`;
    await page.goto(path);
    if (path !== "/dead-letters/ledger/0/0") await page.locator("summary", { hasText: "KeyError" }).first().click();
    const text = await page.locator("pre.trace").first().innerText();
    if (!text.includes("\tapp.py:9\n\tapp.py:17")) problem(`the frames are ${JSON.stringify(text)}`);
  }
}

// Replaces the text of an element with a long one. The result must fit its panel, and be about a screen high at most.
async function stretch(page) {
  for (const [path, selector, length] of [
    ["/topics/in", "td code:not(.value)", 160], [STATE, "td a code", 160], ["/dead-letters/ledger", "td code:not(.value)", 160],
    ["/topics/in/0/0", "dt", 160], ["/deployments/ledger", ".reason", 60_000],
  ]) {
    where = `${path}: long text in ${selector}`;
    await page.goto(path);
    const fits = await page.locator(selector).first().evaluate((element, length) => {
      element.textContent = "W".repeat(length);
      const panel = element.closest(".panel");
      const isNarrow = element.matches(".reason") || element.offsetWidth < panel.clientWidth / 2;
      return isNarrow && panel.scrollWidth <= panel.clientWidth && element.offsetHeight < innerHeight;
    }, length);
    if (!fits) problem("it breaks the layout");
  }
}

// Uses a browser session of its own, whose clock it moves forward.
async function staysTruthful(browser, link) {
  const context = await browser.newContext({ baseURL: new URL(link).origin });
  await context.clock.install();
  const page = await context.newPage();
  await page.goto(link);
  await page.getByRole("button", { name: /^Sign out/ }).waitFor();

  where = "spaces";
  await page.request.post("/topics/visits", { form: { key: "a  b", value: "c  d" } });
  await page.goto("/topics/visits");
  const row = await page.locator("tr", { hasText: "a b" }).innerText();
  if (!row.includes("a  b") || !row.includes("c  d")) problem(`the row is ${JSON.stringify(row)}`);

  await click(page, "/deployments/stage-1", "Pause", "stage-1 is paused");
  where = "a notice that is outdated";
  await page.request.post("/deployments/stage-1/resume", { form: { to: "" } });
  await page.getByRole("button", { name: "Pause", exact: true }).waitFor();
  await context.clock.fastForward(5000);
  await page.getByText("stage-1 is paused").waitFor({ state: "hidden" });

  where = "a frozen broker";
  const warning = page.getByRole("alert").filter({ hasText: "The broker doesn't answer" });
  process.kill(Number(process.env.BROKER_PID), "SIGSTOP");
  try {
    await context.clock.fastForward(10_000);
    await warning.waitFor();
    if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/frozen.png` });
  } finally {
    process.kill(Number(process.env.BROKER_PID), "SIGCONT");
  }
  await warning.waitFor({ state: "hidden" });
  await context.close();
}

// An unfolded confirmation keeps its number while the rest of the page follows a new failure.
async function purgeWhatWasShown(page) {
  where = "purge while records fail";
  await page.goto("/dead-letters/ledger");
  await page.getByText("Purge…").click();
  await page.evaluate(() => fetch("/topics/payments", { method: "POST", body: new URLSearchParams({ key: "", value: "1 reject" }) }));
  await page.getByRole("button", { name: "Redrive 2" }).waitFor();
  await page.getByRole("button", { name: "Purge 1" }).click();
  await page.getByRole("status").filter({ hasText: "1 dead letter purged" }).waitFor();
}

async function act(page) {
  await click(page, "/deployments/triage", "Pause", "triage is paused");
  await click(page, "/", "Resume", "triage was resumed");
  await click(page, "/deployments/triage", "Switch to 1", "triage now runs version 1");
  await click(page, "/deployments/triage", "Switch to 2", "triage now runs version 2");
  await click(page, "/deployments/triage", "Update", "The limits of triage were updated");
  await click(page, "/replays?name=triage", "Replay", "has started");

  await click(page, "/dead-letters/triage", "Dry run", "has started");
  // The page follows the replay without a reload. Its range includes the record before the first failure.
  await page.getByText("3 done", { exact: true }).waitFor();

  await click(page, "/dead-letters/triage", "Preview repair", "has started");
  await page.getByText("dead letters: 2 closed").waitFor();
  await page.getByRole("button", { name: "Cancel" }).click();
  await page.getByRole("status").filter({ hasText: "canceled" }).waitFor();

  where = "edit a dead letter";
  await page.goto("/dead-letters/triage/0/0");
  await page.getByText("Edit the value…").click();
  await page.getByLabel("Value").last().fill("1 done");
  await page.getByRole("button", { name: "Save and redrive" }).click();
  await page.getByRole("status").filter({ hasText: "1 dead letter redriven" }).waitFor();
  // The outcome appears beside the edited value.
  await page.getByText("redriven to").waitFor();
  await page.getByText("1 done").first().waitFor();
  await click(page, "/dead-letters/triage", "Redrive 1", "1 dead letter redriven");

  where = "produce a record";
  await page.goto("/topics/in");
  const other = await page.context().newPage();
  await other.goto("/topics/in");
  await other.getByText("Produce a record…").click();
  await other.getByLabel("Key").last().fill("anna");
  await other.getByLabel("Value").fill("9 done");
  await other.getByRole("button", { name: "Produce" }).click();
  await other.getByRole("status").filter({ hasText: "Record produced at in/0@" }).waitFor();
  await other.close();
  where = "follow a topic";
  await page.bringToFront();
  await page.getByText("9 done").first().waitFor();

  where = "sign out";
  await page.getByRole("button", { name: /^Sign out/ }).click();
  await page.getByLabel("Token").waitFor();
}

async function main() {
  const link = process.argv[2];
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--disable-quic", "--disable-background-networking"] });
  const context = await browser.newContext({ baseURL: new URL(link).origin, viewport: { width: 1280, height: 900 } });
  context.setDefaultTimeout(20_000);
  context.on("request", request => {
    const { protocol, origin } = new URL(request.url());
    if (protocol !== "data:" && origin !== new URL(link).origin) problem(`asks another host: ${request.url()}`);
  });
  context.on("page", page => {
    page.on("pageerror", error => problem(`script error: ${error}`));
    page.on("console", message => message.type() === "error" && problem(`console: ${message.text()}`));
  });
  try {
    const page = await context.newPage();
    where = "sign in";
    await page.goto(link);
    await page.getByRole("heading", { level: 1 }).filter({ hasText: /needs? attention|No problems/ }).waitFor();
    if (page.url().includes("#")) problem("the token is still in the address");
    for (const path of PAGES) {
      where = path;
      await look(page, path);
    }
    for (const [name, path] of process.env.SCREENSHOTS ? [["dead-letter", "/dead-letters/triage/0/0"], ["topology", "/topology"]] : []) {
      await page.goto(path);
      await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}.png`, clip: { x: 0, y: 0, width: 1280, height: 720 } });
    }
    await searchAndBrowseState(page);
    await followTopology(page);
    await hoverChart(page);
    await readTrace(page);
    await stretch(page);
    await purgeWhatWasShown(page);
    await staysTruthful(browser, link);
    await act(page);
  } catch (error) {
    problem(String(error).slice(0, 1000));
  }
  await browser.close();
  problems.forEach(text => console.log(text));
  process.exitCode = problems.length > 0 ? 1 : 0;
}

main();
