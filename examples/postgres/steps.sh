need_python "logmill_client, psycopg" "$repository/sdk/bindings/python" 'psycopg[binary]'

# Debian's pg_virtualenv runs a command next to a temporary server.
pipeline() {
    set -e
    trap 'kill $(jobs -p)' EXIT
    step psql -f schema.sql
    python3 relay.py events &
    python3 sink.py events &
    step psql -c "INSERT INTO outbox (key, payload) VALUES ('ada', '{\"cents\": 1800}')"
    eventually ada psql -c 'SELECT * FROM events'
}
step logmill topic create events --partitions 3 --dedupe-window 1h
export -f pipeline step eventually
pg_virtualenv -t bash -c pipeline
