"""A plain model of a `Stock`, and random calls for both."""

from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from redbolt import OrderEnded, OrderMismatch, OutOfStock, OverLimit
from redbolt.stock import Count, Order

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND = timedelta(milliseconds=1)

NAMES = ["a", "a:", "1:a", "a@", "é\0", '"', "\\", '\\"', '":1,"', "a/b", "\n", "\1", "~", "7", "\U0001f6cb"]
"""Names that could be confused in a key, a member, a record or JSON."""


@dataclass
class Entry:
    """What is known under an id."""

    call: tuple  # the call that has made it, to recognize a repeat
    answer: dict
    state: str  # that of an order; "other" for a delivery, recount or refund; "barred" if only cancelled
    cart: dict | None = None
    customer: str | None = None
    limit: int | None = None
    ends: int = 0
    sale: int = 0  # to whose limits it counts, once it is sold
    last_cart: tuple | None = None  # that of the last reserve or change, and its answer


def shown(count, reserved):
    """What a caller is told of a count: not less than 0, as long as reservations explain the deficit."""
    return 0 if -reserved <= count < 0 else count


def ended(state):
    error = OrderEnded()
    error.state = state
    return error


def refuse_deficits(kind_of_error, rests):
    error = kind_of_error()
    error.short = {article: -rest for article, rest in rests.items() if rest < 0}
    if error.short:
        raise error


class Model:
    """Keeps the shelf and all orders, and computes the rest from them.

    Attributes:
        events: the name, id, cart and customer of each event that a log must have, except "expire".
    """

    def __init__(self, clock):
        self.clock = clock
        self.shelf = Counter()
        self.entries = {}
        self.sale = 0
        self.events = []

    def expire(self):
        """To be called when the clock has moved."""
        for entry in self.entries.values():
            if entry.state == "reserved" and entry.ends <= self.clock.ms:
                entry.state = "expired"

    # ---- reads ----

    def available(self, article):
        return shown(self._free(article), self._reserved(article))

    def counts(self, articles):
        return {article: Count(self.available(article), self._reserved(article)) for article in articles}

    def order(self, id):
        entry = self.entries.get(id)
        if entry is None or entry.state in ("other", "barred"):
            return None

        cart = entry.cart if entry.state in ("reserved", "sold") else {}
        until = EPOCH + entry.ends * MILLISECOND if entry.state in ("reserved", "expired") else None
        return Order(id, entry.state, cart, entry.customer, until)

    def reservations(self, article):
        ids = [
            id for id, entry in self.entries.items() if entry.state == "reserved" and article in entry.cart
        ]
        return sorted(map(self.order, ids), key=lambda order: order.until)

    # ---- changes ----

    def add(self, cart, id=None):
        if id in self.entries:
            return self._repeat(id, ("add", cart))

        self.shelf.update(cart)
        self._log("add", id, cart)
        return self._remember(id, ("add", cart), cart)

    def set(self, counts, id):
        if id in self.entries:
            return self._repeat(id, ("set", counts))

        for article, count in counts.items():
            self.shelf[article] = count
        self._log("set", id, counts)
        return self._remember(id, ("set", counts), counts)

    def adjust(self, differences, id):
        if id in self.entries:
            return self._repeat(id, ("adjust", differences))

        shelf = {article: self.shelf[article] + difference for article, difference in differences.items()}
        if short := {
            article: -count for article, count in shelf.items() if count < 0 and differences[article] < 0
        }:
            error = OutOfStock()
            error.short = short
            raise error
        self.shelf.update(differences)
        self._log("set", id, shelf)
        return self._remember(id, ("adjust", differences), differences)

    def take(self, cart, id, customer, limit, ttl=None):
        name = "take" if ttl is None else "reserve"
        call = name, cart, customer
        if id in self.entries:
            return self._repeat(id, call)

        self._check_room(cart, customer, limit)
        entry = self.entries[id or object()] = Entry(call, {}, "reserved", cart, customer, limit)
        if ttl is None:
            self._sell(entry)
            entry.answer = self._left(cart)
        else:
            entry.ends = self.clock.ms + 1000 * ttl
            entry.answer = self._left(cart)
            entry.last_cart = cart, entry.answer
        self._log(name, id, cart, customer)
        return entry.answer

    reserve = take

    def confirm(self, id):
        entry = self._live(id)
        if entry.state == "reserved":
            self._sell(entry)
            self._log("confirm", id, entry.cart, entry.customer)

    def extend(self, id, ttl):
        entry = self._live(id)
        if entry.state == "reserved":
            entry.ends = self.clock.ms + 1000 * ttl
            self._log("extend", id, entry.cart, entry.customer)

    def change(self, id, cart):
        entry = self._live(id)
        if entry.last_cart and entry.last_cart[0] == cart:
            return entry.last_cart[1]
        if entry.state == "sold":
            raise OrderMismatch

        self._check_room(Counter(cart) - Counter(entry.cart), entry.customer, entry.limit)
        entry.cart = cart
        entry.last_cart = cart, self._left(cart)
        self._log("change", id, cart, entry.customer)
        return self._left(cart)

    def cancel(self, id):
        return self._end("cancel", id, ("reserved", "sold"))

    def release(self, id):
        return self._end("release", id, ("reserved",))

    def refund(self, order, cart, id):
        call = "refund", cart, order
        if id in self.entries:
            if self.entries[id].call != call:
                raise OrderMismatch
            return self.entries[id].answer

        entry = self._live(order)
        if entry.state == "reserved" or Counter(cart) - Counter(entry.cart):
            raise OrderMismatch

        self.shelf.update(cart)
        entry.cart = dict(Counter(entry.cart) - Counter(cart))
        entry.last_cart = None
        if not entry.cart:
            entry.state = "cancelled"
        self._log("refund", order, cart, entry.customer)
        return self._remember(id, call, cart)

    def reset_limits(self):
        self.sale += 1
        self._log("reset_limits", None, {})

    # ---- parts ----

    def _reserved(self, article):
        return sum(entry.cart.get(article, 0) for entry in self.entries.values() if entry.state == "reserved")

    def _free(self, article):
        return self.shelf[article] - self._reserved(article)

    def _left(self, cart):
        return {article: self.available(article) for article in cart}

    def _used_by(self, customer, article):
        return sum(
            entry.cart.get(article, 0)
            for entry in self.entries.values()
            if entry.customer == customer
            if entry.state == "reserved" or (entry.state == "sold" and entry.sale == self.sale)
        )

    def _check_room(self, more, customer, limit):
        if limit:
            rooms = {article: limit - self._used_by(customer, article) - more[article] for article in more}
            refuse_deficits(OverLimit, rooms)
        refuse_deficits(OutOfStock, {article: self._free(article) - more[article] for article in more})

    def _sell(self, entry):
        self.shelf.subtract(entry.cart)
        entry.state = "sold"
        entry.sale = self.sale

    def _live(self, id):
        entry = self.entries.get(id)
        if entry is None or entry.state == "barred":
            raise ended("unknown")
        if entry.state in ("expired", "cancelled"):
            raise ended(entry.state)
        if entry.state == "other":
            raise OrderMismatch
        return entry

    def _end(self, name, id, states):
        entry = self.entries.setdefault(id, Entry((), {}, "barred"))
        if entry.state == "other":
            raise OrderMismatch
        if entry.state not in states:
            return False

        if entry.state == "sold":
            self.shelf.update(entry.cart)
        entry.state = "cancelled"
        self._log(name, id, entry.cart, entry.customer)
        return True

    def _repeat(self, id, call):
        entry = self.entries[id]
        if entry.state in ("barred", "cancelled"):
            raise ended("cancelled")
        if entry.state == "expired":
            raise ended("expired")
        if entry.call != call:
            raise OrderMismatch
        return entry.answer

    def _remember(self, id, call, cart):
        answer = self._left(cart)
        if id is not None:
            self.entries[id] = Entry(call, answer, "other")
        return answer

    def _log(self, event, id, cart, customer=None):
        self.events.append((event, id or "", cart, customer or ""))


class RandomCalls:
    """Makes up the calls of a shop. Most of them name a recent order, and some repeat an earlier call.

    Args:
        chance: a seeded `random.Random`.
        look_up: gives the `Order` of an id, or None. With it, changes and refunds often fit their order.
    """

    def __init__(self, chance, look_up):
        self.articles = chance.sample(NAMES, chance.choice([2, 4, 4, 12]))
        self._chance = chance
        self._look_up = look_up
        self._customers = [None, None, *chance.sample(NAMES, 2)]
        self._id_prefix = chance.choice(NAMES)
        self._order_ids = [self._id_prefix]
        self._earlier = []

    def next(self):
        """The name of a method and its keyword arguments."""
        is_repeat = self._earlier and self._chance.random() < 0.15
        call = self._chance.choice(self._earlier[-15:]) if is_repeat else self._new_call()
        self._earlier.append(call)
        return call

    def _new_call(self):
        choice = self._chance.choice
        new_id = f"{self._id_prefix}{len(self._earlier)}"
        recent_id = choice([call[1].get("id") for call in self._earlier[-9:]] or [None]) or new_id
        order_id = choice([*self._order_ids[-5:], *self._order_ids[-5:], recent_id, new_id])
        optional_id = choice([None, new_id, new_id, new_id, recent_id])

        customer = choice(self._customers)
        sale = {"cart": self._cart(), "customer": customer, "limit": customer and choice([None, 5, 12, 30])}
        ttl = choice([1, 2, 3, 5, 10, 30])
        recount = {article: choice([0, 1, 5, 40, 40]) for article in self._cart()}
        differences = {article: choice([-30, -3, -1, 0, 2, 20]) for article in self._cart()}
        weighted = [
            (5, "add", {"cart": self._cart(times=4), "id": optional_id}),
            (2, "set", {"counts": recount, "id": optional_id}),
            (2, "adjust", {"differences": differences, "id": optional_id}),
            (5, "take", sale | {"id": optional_id}),
            (12, "reserve", sale | {"id": optional_id or new_id, "ttl": ttl}),
            (5, "confirm", {"id": order_id}),
            (2, "extend", {"id": order_id, "ttl": ttl}),
            (6, "change", {"id": order_id, "cart": self._cart_like(order_id)}),
            (2, "cancel", {"id": order_id}),
            (2, "release", {"id": order_id}),
            (6, "refund", {"order": order_id, "cart": self._cart_like(order_id), "id": optional_id}),
            (0.5, "reset_limits", {}),
            (1, "available", {"article": choice(self.articles)}),
            (2, "counts", {"articles": list(self._cart())}),
            (3, "order", {"id": order_id}),
            (2, "reservations", {"article": choice(self.articles)}),
        ]
        [(_, name, arguments)] = self._chance.choices(weighted, [weight for weight, _, _ in weighted])

        if name in ("take", "reserve") and arguments["id"]:
            self._order_ids.append(arguments["id"])
        return name, arguments

    def _cart(self, times=1):
        size = self._chance.choice([1, 1, 1, 2, 2, len(self.articles)])
        articles = self._chance.sample(self.articles, size)
        return {article: times * self._chance.choice([1, 1, 2, 3, 7, 21]) for article in articles}

    def _cart_like(self, id):
        """What an order holds, a part of that, more than that, or any cart."""
        order = self._look_up(id)
        if order is None or not order.cart:
            return self._cart()

        articles = self._chance.sample(sorted(order.cart), self._chance.randint(1, len(order.cart)))
        part = {article: self._chance.randint(1, order.cart[article]) for article in articles}
        return self._chance.choice([order.cart, part, part, order.cart | self._cart(), self._cart()])
