"""Reads invoices in a Redis consumer group: `read_redis.py URL COUNT`."""

import sys

import redis

client = redis.Redis.from_url(sys.argv[1], decode_responses=True, protocol=2)
client.xgroup_create("invoices", "mailers", id="0")
for _ in range(int(sys.argv[2])):
    [(_, [(entry_id, fields)])] = client.xreadgroup("mailers", "me", {"invoices": ">"}, count=1, block=0)
    print(fields["key"], fields["value"])
    client.xack("invoices", "mailers", entry_id)
