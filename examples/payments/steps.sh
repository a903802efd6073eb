need_python logmill_client "$repository/sdk/bindings/python"
BROKER_URL=http://$(address http)
export BROKER_URL WEBHOOK_SECRET=whsec_tutorial
background provider python3 provider.py serve --port 0
PROVIDER=$(printed provider "listening on ([0-9.:]+)")
export PROVIDER
step logmill apply python | tee "$work/applied"
step logmill produce customers --file customers.ndjson --key-from /id

WEB_TOKEN=$(grep -oE '\b[0-9a-f]{64}\b' "$work/applied") background web python3 web.py --port 0
web=$(printed web "listening on ([0-9.:]+)")
step curl -fsS "$web/ada" -d '{"id": "o-1", "cents": 2000}'
consume results 1
step curl -fsS "$web/ada"
step cat "$work/provider.log"
