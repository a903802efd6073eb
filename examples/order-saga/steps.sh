step logmill apply
step logmill produce orders --file orders.ndjson --key-from /sku
consume order.events 8
step logmill dlq show charge
step logmill module state stock ls
