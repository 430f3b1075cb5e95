"""How long one holder keeps a lock, according to leases.md, lock-types.md and guarantees.md.

Where the manual allows two results, a model takes the one that ``pick`` selects. So ``Model(min)`` gives the
time until which the lock is promised, and ``Model(max)`` the time by which it must be lost.
"""

from dataclasses import dataclass
from math import inf


@dataclass(frozen=True)
class Options:
    """The options of a lock object. ``on_lost`` identifies its callback."""

    timeout: float | None = None
    renew: bool | None = None
    max_hold: float | None = None
    thread_local: bool = True
    confirm_reentry: bool = True
    confirm_release: bool = True
    on_lost: int | None = None

    @property
    def lease(self):
        return self.timeout or min(30, self.max_hold or inf)

    @property
    def renewed_for(self):
        is_renewed = self.timeout is None if self.renew is None else self.renew
        return (self.max_hold or inf) if is_renewed else -inf

    def covers(self, other):
        return self.lease >= other.lease and self.renewed_for >= other.renewed_for


@dataclass
class Hold:
    """An acquire that has not been released. A local hold may have sent no request."""

    options: Options
    renewed_until: float
    is_local: bool = False
    extended_until: float = -inf
    adopter: Options | None = None


class Model:
    """A lease on Redis. Each method takes the time of the call, and the options of the lock object."""

    def __init__(self, pick):
        self.pick, self.holds = pick, []
        self.written = self.expiry = 0  # when a call last set the lease, and its end without renewal
        self.longest_lease = 0
        self.earlier_expiry = 0  # neither an adoption nor a nested acquire lowers the key's TTL

    @property
    def renewed_until(self):
        return max(hold.renewed_until for hold in self.holds)

    @property
    def notice(self):
        """How long before its expiry a renewed lease may be reported lost."""
        return min(1, self.longest_lease / 8) if self.renewed_until > -inf else 0

    @property
    def end(self):
        drift = 0.01 * (self.expiry - self.written)
        return max(self.expiry + self.pick(-drift, 0), self.renewed_until) + self.pick(
            -0.01 - self.notice, 0.01
        )

    def acquire(self, now, options):
        until = now + options.renewed_for
        covering = [hold for hold in self.holds if hold.options.covers(options)]
        is_local = bool(covering) and not options.confirm_reentry
        if is_local:
            until = self.pick(until, *(min(until, hold.renewed_until) for hold in covering))
        self.earlier_expiry = max(self.earlier_expiry, self.expiry)
        self.holds.append(Hold(options, until, is_local))
        self._restart(now, is_local)

    def release(self, now, options):
        self._note_renewals(now)
        equal = [index for index, hold in enumerate(self.holds) if hold.options == options]
        adopted = [index for index, hold in enumerate(self.holds) if hold.adopter == options]
        ended = self.holds.pop(max(equal or adopted, default=-1))
        if self.holds:
            self._restart(
                now, ended.is_local and any(hold.options.covers(ended.options) for hold in self.holds)
            )

    def extend(self, now, options, seconds, replace_ttl):
        self._note_renewals(now)
        seconds += 0 if replace_ttl else max(self.expiry - now, 0)
        self._write(now, max(seconds, options.lease) if self.renewed_until > -inf else seconds)
        self.holds[-1].extended_until = self.expiry

    def reacquire(self, now, options):
        self._write(now, options.lease)

    def adopt(self, now, options):
        self._note_renewals(now)
        self.earlier_expiry = max(self.earlier_expiry, self.expiry)
        self.longest_lease = max(self.longest_lease, options.lease)
        for hold in self.holds:
            hold.adopter = options
            if options.renewed_for > 0:
                hold.options, hold.renewed_until = options, now + options.renewed_for
            elif hold.renewed_until > -inf:
                hold.renewed_until = inf
        if options.max_hold:
            self.expiry = self.pick(self.expiry, min(self.expiry, now + options.max_hold))

    def _note_renewals(self, now):
        """Allow for a renewal just before ``now``. None is promised at any particular time."""
        if self.pick is max:
            self.expiry = max(
                self.expiry, min(now + self.longest_lease, self.renewed_until + 0.02 * self.longest_lease)
            )

    def _restart(self, now, is_local):
        self.longest_lease = max(self.longest_lease, *(hold.options.lease for hold in self.holds))
        seconds = max(max(hold.options.lease, hold.extended_until - now) for hold in self.holds)
        if is_local:  # without a request, the drift allowance of the last one stays
            self.expiry = self.pick(now + seconds, self.expiry)
        else:
            self._write(now, seconds)

    def _write(self, now, seconds):
        self.written, self.expiry = now, now + seconds


class SessionModel(Model):
    """A lock on a database or on ZooKeeper: only the ``max_hold`` of the outermost acquire ends it."""

    def acquire(self, now, options):
        self.holds.append(
            Hold(options, self.renewed_until if self.holds else now + (options.max_hold or inf))
        )

    def release(self, now, options):
        self.holds.pop()
