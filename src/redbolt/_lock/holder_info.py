"""Re-exports `Holder`, because pickles from earlier versions import it from this module."""

from redbolt._holders.labels import Holder

__all__ = ["Holder"]
