step logmill apply python

# The router accepts the first order, and rejects the second.
step logmill produce orders '{"id": "o-1", "cents": 1250}'
step logmill produce orders '{"id": "o-2", "amount": 300}' 2>&1 && exit 1

step logmill produce orders.avro --file avro.ndjson --format record
step logmill produce orders.protobuf --file protobuf.ndjson --format record
consume orders.decoded 3
eventually invalid-record logmill dlq show avro-orders
