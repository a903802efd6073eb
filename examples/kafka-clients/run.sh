#!/usr/bin/env bash
# Runs the example: a broker, a module, a producer in Python and a group in JavaScript.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
cargo build
export PATH="$PWD/target/debug:$PATH" clients="$PWD/target/kafka-clients"

[ -x "$clients/bin/python" ] || python3 -m venv "$clients"
"$clients/bin/pip" install --quiet confluent-kafka==2.16.2
npm install --silent --no-audit --no-fund --prefix "$clients" kafkajs@2.2.4

place=$(mktemp -d)
trap 'kill "$broker" 2>/dev/null; wait 2>/dev/null; rm -rf "$place"' EXIT
(cd "$place" && exec logmill dev) >"$place/log" &
broker=$!
until grep -q ready "$place/log"; do
    kill -0 "$broker"
    sleep 0.1
done
grep -q kafka=127.0.0.1:7462 "$place/log" || { echo "port 7462 is in use: stop the other broker first" >&2; exit 1; }
export LOGMILL_CONNECT="$place/.logmill/connection.json"

logmill module deploy examples/github-triage
"$clients/bin/python" examples/kafka-clients/producer.py examples/data/github-webhooks.jsonl
NODE_PATH="$clients/node_modules" node examples/kafka-clients/group.js
logmill group describe notifiers
