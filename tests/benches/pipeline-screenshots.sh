#!/usr/bin/env bash
# Takes two screenshots of the console: the topology of the invoices example under load, and the preview of its repair.
# Usage: tests/benches/pipeline-screenshots.sh, with logmill on PATH. Needs tests/tools/install.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
data=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -r "$data"' EXIT
export LOGMILL_CONNECT=$data NODE_PATH=${NODE_PATH:-target/tools/node/node_modules}

logmill serve --data "$data" --free-ports &
for _ in {1..100}; do [ -e "$data/connection.json" ] || sleep 0.1; done

# The example's tax service, which here also accepts the invoices of a webhook.
PYTHONPATH=examples/invoices python3 -B - --port 0 >"$data/tax.log" <<'PYTHON' &
import tax
def accept(self):
    self.rfile.read(int(self.headers["content-length"]))
    self.send_response_only(204)
    self.end_headers()
tax.Tax.do_POST = accept
tax.main()
PYTHON
for _ in {1..100}; do [ -s "$data/tax.log" ] || sleep 0.1; done
read -r _ _ TAX_SERVICE <"$data/tax.log"
export TAX_SERVICE

# The price of gpu is ten times too high, and that of sms is missing.
PRICES="api=1 storage=3 gpu=400" logmill apply examples/invoices
logmill webhook create accounting --on invoices --url "http://$TAX_SERVICE/invoices" --allow-private >/dev/null

# Prints 16 days of usage by 8 customers, at 40 records per second. Only ada uses gpu and sms.
# Her first record fails, so the repair of the dead letters covers all days.
usage() {
    python3 - <<'PYTHON'
import json, time
customers = ["ada", "bob", "cy", "dee", "eve", "fay", "gus", "hal"]
for day in range(2, 18):
    for hour in range(0, 24, 2):
        for number, customer in enumerate(customers):
            product = "api" if hour % 4 else "storage"
            if customer == "ada" and hour == 8:
                product = "gpu"
            if customer == "ada" and hour == 0 and day % 4 == 2:
                product = "sms"
            units = 10 + (day * 7 + hour + number) % 90
            usage = {"customer": customer, "product": product, "units": units, "time": f"2026-03-{day:02}T{hour:02}:00:00Z"}
            print(json.dumps(usage), flush=True)
            time.sleep(0.025)
PYTHON
}
usage | logmill produce usage --file - --format ndjson --key-from /customer

screenshot() { # NAME HEIGHT
    node - "$(logmill console)" "$@" <<'JS'
(async () => {
  const [link, name, height] = process.argv.slice(2);
  const args = process.getuid() === 0 ? ["--no-sandbox"] : [];
  const browser = await require("playwright-core").chromium.launch({ executablePath: "/usr/bin/chromium", args });
  const page = await browser.newPage({ baseURL: new URL(link).origin, viewport: { width: 1280, height: Number(height) } });
  await page.goto(link);
  await page.waitForSelector("text=Deployments");
  if (name === "topology") {
    await page.goto("/topology");
  } else {
    await page.goto("/dead-letters/daily");
    await page.getByRole("button", { name: "Preview repair" }).click();
    await page.getByRole("button", { name: "Apply repair" }).waitFor();
  }
  await page.screenshot({ path: `broker/docs/images/${name}.png` });
  await browser.close();
})();
JS
}
screenshot topology 870
logmill apply examples/invoices --yes
screenshot repair 795
