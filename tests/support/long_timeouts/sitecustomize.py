"""Keeps default node timeouts at their upper bound in the programs that a test starts.

The fixture ``_default_timeouts_are_long`` puts this folder on PYTHONPATH. Nothing is imported before the
program imports redbolt itself.
"""

import sys
from contextlib import suppress


class _BeforeOptions:
    """A finder that finds nothing. It acts just before the module that checks node timeouts is imported."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name == "redbolt._profile.options":
            with suppress(ImportError):  # an earlier release may lack adaptive timeouts
                from redbolt._redis import timeouts

                adaptive_ns = timeouts.adaptive_ns
                timeouts.adaptive_ns = lambda least, most: adaptive_ns(max(least, most), most)


sys.meta_path.insert(0, _BeforeOptions)
