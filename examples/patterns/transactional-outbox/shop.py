"""A shop with its own database, which publishes its orders through Logmill.

    shop.py order ITEM           writes an order
    shop.py relay [--crash]      sends pending outbox events; --crash exits before marking one as sent
"""

import json
import os
import sqlite3
import sys
import urllib.request

TOPIC = "orders"


def database():
    shop = sqlite3.connect("shop.db")
    shop.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, item TEXT)")
    shop.execute("CREATE TABLE IF NOT EXISTS outbox (id INTEGER PRIMARY KEY, event TEXT)")
    return shop


def order(item):
    with database() as shop:  # one transaction: both rows or neither
        number = shop.execute("INSERT INTO orders (item) VALUES (?)", [item]).lastrowid
        event = json.dumps({"order": number, "item": item})
        shop.execute("INSERT INTO outbox (event) VALUES (?)", [event])
    print("ordered", item)


def relay(crashes):
    path = os.environ.get("LOGMILL_CONNECT", ".logmill")
    with open(f"{path}/connection.json" if os.path.isdir(path) else path, encoding="utf-8") as file:
        broker = json.load(file)
    shop = database()
    for number, event in shop.execute("SELECT id, event FROM outbox ORDER BY id").fetchall():
        send(broker, number, event)
        if crashes:
            os._exit(1)
        with shop:
            shop.execute("DELETE FROM outbox WHERE id = ?", [number])
        print("sent", event)


def send(broker, number, event):
    """Returns when the record is durable. The same number is stored once."""
    url = f"http://{broker['http']}/topics/{TOPIC}/records?key-from=/order"
    headers = {
        "Authorization": f"Bearer {broker.get('token', '')}",
        "Content-Type": "application/json",
        "Idempotency-Key": f"shop-{number}",
    }
    urllib.request.urlopen(urllib.request.Request(url, event.encode(), headers)).close()


if sys.argv[1:2] == ["order"] and len(sys.argv) == 3:
    order(sys.argv[2])
elif sys.argv[1:2] == ["relay"]:
    relay("--crash" in sys.argv)
else:
    sys.exit(__doc__)
