#!/usr/bin/env bash
# Takes the screenshot of the console's guide: the order saga under a varying load of orders.
# Usage: tests/benches/screenshot.sh, with a release build of logmill on PATH. Needs tests/tools/install.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
data=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -r "$data"' EXIT
export LOGMILL_CONNECT=$data

logmill serve --data "$data" --free-ports &
for _ in {1..100}; do [ -e "$data/connection.json" ] || sleep 0.1; done
logmill topic create orders --partitions 2
logmill module deploy examples/order-saga
logmill module deploy stock examples/order-saga --config initial_stock=1000000 --max-state 256MiB
logmill module limits charge --max-state 256MiB
logmill binding create large-orders --on orders --out orders.large --where 'value.amount_cents > 19000'
logmill topic alter orders --retention-time 7d --on-unprocessed wait --yes
logmill topic alter order.events --retention-time 30d --on-unprocessed wait --yes
logmill token create storefront --allow produce --topic orders >/dev/null

orders() {
    python3 - <<'PYTHON'
import math, signal, time
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
number = 0
for tick in range(40_000):
    for _ in range(round(30 + 10 * math.sin(tick / 2500))):
        number += 1
        card = "declined" if number % 400_000 == 0 else "4242"
        print(f'{{"type":"order","id":"o-{number}","sku":"sku-{number % 500}","quantity":1,'
              f'"amount_cents":{number * 37 % 20_000 + 1},"card":"{card}"}}')
    time.sleep(0.01)
PYTHON
}
# Not a pipeline, since the trap would stop only its first process.
logmill produce orders --file - --format ndjson --key-from /sku < <(orders) &
sleep 300 # the shortest period of the console's charts

NODE_PATH=target/tools/node/node_modules node - "$(logmill console)" <<'JS'
(async () => {
  const args = process.getuid() === 0 ? ["--no-sandbox"] : [];
  const browser = await require("playwright-core").chromium.launch({ executablePath: "/usr/bin/chromium", args });
  const page = await browser.newPage({ viewport: { width: 1280, height: 640 } });
  await page.goto(process.argv[2]);
  await page.waitForSelector("text=Deployments");
  await page.waitForTimeout(3000);
  await page.screenshot({ path: "broker/docs/images/console.png" });
  await browser.close();
})();
JS
