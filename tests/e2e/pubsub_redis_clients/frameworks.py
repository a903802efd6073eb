"""walrus, and FastStream with a consumer that claims what another has left."""

import asyncio
import os

import walrus
from faststream.redis import RedisBroker, StreamSub

ca = os.environ["GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"]
url = f"rediss://app:{os.environ['TOKEN']}@localhost:{os.environ['REDIS_PORT']}?ssl_ca_certs={ca}"

database = walrus.Database.from_url(url)
group = database.consumer_group("workers", ["app:a", "app:b"])
group.create()
group.set_id("$")
first = database.xadd("app:a", {"n": 1, "binary": b"\xff"})
assert group.app_a.read() == [(first, {b"n": b"1", b"binary": b"\xff"})]
assert group.consumer("other").app_a.claim(first)[0][0] == first
assert group.app_a.ack(first) == 1
assert group.app_a.pending() == []


async def claim():
    broker = RedisBroker(url)
    handled = asyncio.Queue()

    @broker.subscriber(stream=StreamSub("jobs", group="workers", consumer="second", min_idle_time=10))
    async def handle(job: str):
        handled.put_nowait(job)

    await broker.connect()
    database.xgroup_create("jobs", "workers", mkstream=True)
    await broker.publish("abandoned", stream="jobs")
    assert database.xreadgroup("workers", "first", {"jobs": ">"})
    await broker.start()
    assert await asyncio.wait_for(handled.get(), 60) == "abandoned"
    await broker.stop()


asyncio.run(claim())
