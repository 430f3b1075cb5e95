"""A WSGI application whose lock and rate limiter are created before gunicorn's worker patches."""

import json

import redis

import redbolt
import redbolt.compat.redis_py
from tests.system.preloaded.section import Section
from tests.system.preloaded.table import TIMEOUT


def create_app(url):
    limiter = redbolt.RateLimiter(url, "buyers", "100/s")
    chair = redbolt.compat.redis_py.Lock(redis.Redis.from_url(url), "chair", timeout=TIMEOUT)
    section = Section()
    section.is_contended = True

    def app(environ, start_response):
        if environ["PATH_INFO"] == "/buy":
            section.begun += 1
            with chair:  # first, because the limiter's call would notice the patch for both
                section.run()
            limiter.acquire()
        else:
            section.replies += 1
        start_response("200 OK", [("Content-Type", "application/json")])
        return [json.dumps({"entries": section.entries, "most_inside": section.most_inside}).encode()]

    return app
