"""Subclasses whose pickles contain private objects of redbolt, because they pickle all their attributes."""

import redbolt


class OwnState:
    def __getstate__(self):
        return dict(vars(self))


class Stock(OwnState, redbolt.Stock):
    pass


class RateLimiter(OwnState, redbolt.RateLimiter):
    pass
