"""A FastAPI endpoint charges once for each Idempotency-Key header, however often a request is repeated."""

import asyncio
from typing import Annotated

import httpx
from fastapi import FastAPI, Header, HTTPException
from pydantic import BaseModel

import redbolt
from redbolt.local import LocalNodes

app = FastAPI()
charges: list[int] = []


class Payment(BaseModel):
    """The body of a request."""

    cents: int


@redbolt.idempotent(lambda: app.state.redis, "pay:{account}:{key}", fingerprint=True, blocking_timeout=10)
async def charge(account: int, key: str, payment: Payment) -> dict[str, int]:
    # Call the payment provider here. Pass it the idempotency key too, so that a retry cannot charge twice if
    # this function raises after the charge.
    await asyncio.sleep(0.1)
    charges.append(payment.cents)
    return {"charge": len(charges)}


@app.post("/accounts/{account}/payments")
async def pay(
    account: int, payment: Payment, idempotency_key: Annotated[str, Header(min_length=1, max_length=255)]
) -> dict[str, int]:
    try:
        return await charge(account, idempotency_key, payment)
    except redbolt.FingerprintMismatch:
        raise HTTPException(422, "this key was used for another payment") from None
    except redbolt.LockTimeout:
        raise HTTPException(409, "this payment is still being processed") from None
    except redbolt.ResultUnavailable:
        raise HTTPException(500, "this payment may have been made: ask our support") from None
    except (redbolt.NodesUnavailable, redbolt.ReleaseUnconfirmed, redbolt.LockLost) as error:
        if hasattr(error, "result"):  # the charge was made, although its result may not be stored
            return error.result
        raise HTTPException(503, "send the same request again") from None


async def main() -> None:
    transport, headers = httpx.ASGITransport(app), {"Idempotency-Key": "8e03978e"}
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1", headers=headers) as client:
        path = "/accounts/7/payments"
        answers = await asyncio.gather(*[client.post(path, json={"cents": 4200}) for _ in range(20)])
        print(len(answers), "requests got", *{answer.text for answer in answers})
        other = await client.post(path, json={"cents": 1})
    print(f"the same key with another amount: {other.status_code}")
    print(f"charged: {charges}")


if __name__ == "__main__":
    with LocalNodes() as nodes:
        app.state.redis = nodes[0].url
        asyncio.run(main())
