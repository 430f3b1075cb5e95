"""Runs the ``redbolt`` command for ``python -m redbolt``."""

from redbolt._cli import main

if __name__ == "__main__":
    main()
