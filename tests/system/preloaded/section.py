"""The code that a lock guards, which counts the greenlets inside it."""

import time

CALLERS = 3
PAUSE = 0.02
MAX_PAUSES = 10


class Section:
    """Its first caller stays inside until the others have had their chance to enter too.

    Args:
        outlasts_others: whether the first caller stays until all others have ended.

    Attributes:
        begun, ended: the number of calls, which the worker counts.
        replies: the number of replies from the servers, which the bystander counts.
    """

    def __init__(self, outlasts_others=False):
        self._outlasts_others = outlasts_others
        self._inside = 0
        self.is_contended = False
        self.begun = self.ended = self.replies = self.entries = self.most_inside = 0

    def run(self):
        if not self.is_contended:
            return
        self.entries += 1
        self._inside += 1
        self.most_inside = max(self.most_inside, self._inside)
        if self.entries == 1:
            self._wait_for_others()
        else:
            time.sleep(0)
        self._inside -= 1

    def _wait_for_others(self):
        while self.begun < CALLERS or (self._outlasts_others and self.ended < CALLERS - 1):
            time.sleep(PAUSE)

        # Waiters fall silent, unless they poll.
        for _ in range(MAX_PAUSES):
            replies = self.replies
            time.sleep(PAUSE)
            if self.replies == replies:
                return
