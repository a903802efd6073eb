background service python3 payments.py 0
PAYMENTS=127.0.0.1:$(printed service "listening on ([0-9]+)")
export PAYMENTS
step logmill apply
step logmill produce orders --file orders.ndjson --key-from /order
consume order.events 3
step logmill trace orders/0@0
