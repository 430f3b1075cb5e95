"""Subclasses whose pickles contain private objects of redbolt, because they pickle all their attributes.

`write_pickles` runs in a process of the release that makes the samples.
"""

import pickle
import sys

import redbolt


class OwnState:
    def __getstate__(self):
        return dict(vars(self))


class Stock(OwnState, redbolt.Stock):
    pass


class RateLimiter(OwnState, redbolt.RateLimiter):
    pass


def write_pickles(url):
    objects = Stock(url, node_timeout=5), RateLimiter(url, "name", "1/h", blocking=False, node_timeout=5)
    pickle.dump({type(each).__name__: pickle.dumps(each) for each in objects}, sys.stdout.buffer)
