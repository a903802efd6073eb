"""The logic of `languages/python/charges.py` as a virtual object of Restate. `calls.py` runs it."""

import os

import aiohttp
import restate

accounts = restate.VirtualObject("Account")
session = None


async def post_charge(payment, key):
    global session
    session = session or aiohttp.ClientSession()
    async with session.post(os.environ["CHARGES_URL"], json=payment, headers={"idempotency-key": key}) as response:
        return await response.json()


@accounts.handler()
async def pay(ctx: restate.ObjectContext, payment: dict) -> dict:
    receipt = await ctx.run_typed("charge", post_charge, payment=payment, key=payment["id"])
    balance = (await ctx.get("balance") or 0) + receipt["cents"]
    ctx.set("balance", balance)
    return {"id": payment["id"], "balance": balance}


app = restate.app([accounts])
