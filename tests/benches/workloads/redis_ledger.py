"""The ledger as a Python worker next to Redis. It reads batches of payments, and applies each batch with one Lua script.

    python3 redis_ledger.py PORT group|position

With `group`, it reads as a member of a consumer group, as most workers do. With `position`, the script stores the ID of the last payment
instead. That saves a write and a sync for each batch, but needs a rule of the application's own to prevent a second worker.
"""

import json
import sys

import redis

# ARGV has the entry ID, the payment ID, the customer and the amount of each payment.
APPLY = """
for at = 1, #ARGV, 4 do
    local payment, customer, cents = ARGV[at + 1], ARGV[at + 2], ARGV[at + 3]
    if redis.call('SET', payment, '', 'NX', 'EX', 86400) then
        redis.call('XADD', 'out', '*', customer, redis.call('HINCRBY', 'balances', customer, cents))
    end
end
"""
FINISH = {
    "group": """
local entries = {}
for at = 1, #ARGV, 4 do entries[#entries + 1] = ARGV[at] end
redis.call('XACK', 'in', 'ledger', unpack(entries))
""",
    "position": "redis.call('SET', 'position', ARGV[#ARGV - 3])",
}
BATCH = 1000


def main(port, mode):
    server = redis.Redis(port=int(port), protocol=2, socket_timeout=None)
    script = server.script_load(APPLY + FINISH[mode])
    if mode == "group":
        server.xgroup_create("in", "ledger", mkstream=True)
    position = server.get("position") or "0"
    print("ready", flush=True)

    while True:
        if mode == "group":
            [(_, entries)] = server.xreadgroup("ledger", "worker", {"in": ">"}, count=BATCH, block=0)
        else:
            [(_, entries)] = server.xread({"in": position}, count=BATCH, block=0)
        arguments = []
        for position, fields in entries:
            payment = json.loads(fields[b"json"])
            arguments += (position, payment["id"], payment["customer"], payment["cents"])
        server.evalsha(script, 0, *arguments)


main(*sys.argv[1:])
