"""An idempotent function and its arguments. Stored fingerprints depend on these models, so keep them."""

from decimal import Decimal
from enum import Enum
from uuid import UUID, uuid4

from pydantic import BaseModel, Field, RootModel, computed_field

import redbolt

Shop = Enum("Shop", {"EU": "eu"}, type=str)


class Method(BaseModel):
    currency: str = "EUR"


class Card(Method):
    number: str


class Payment(BaseModel, extra="allow"):
    method: Method = Method()
    account: str = Field("ada", exclude=True)
    tags: list[str] = Field(default_factory=list)


class Stamped(BaseModel):
    id: UUID = Field(default_factory=uuid4)

    @computed_field
    def label(self) -> str:
        return self.id.hex


MODELS = [Method(), Payment(method=Card(number="1")), Stamped(id=UUID(int=1)), RootModel[int](1), None]


def pay_with_each(url, who, models=MODELS):
    """Return the result for each model: whoever ran the function first, or a Decimal for None."""

    @redbolt.idempotent(url, "pay:{shop}:{at}", fingerprint=True, node_timeout=30)
    def pay(shop, at, model):
        return who if model else Decimal(1)

    def result(at, model):
        try:
            return str(pay(Shop.EU, at, model))
        except redbolt.ResultUnavailable:
            return "unavailable"

    return [result(at, model) for at, model in enumerate(models)]
