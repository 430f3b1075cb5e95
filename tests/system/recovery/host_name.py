"""A host name whose address a test can change, for Python and for C code in another process."""

import subprocess
from pathlib import Path

from tests.support.databases import program

NAME = "locks.shop.test"


class HostName:
    """A process that is started with ``environment`` resolves the name through this object."""

    def __init__(self, folder, address):
        library, self._record = folder / "host_name.so", folder / "host_record"
        source = Path(__file__).with_suffix(".c")
        subprocess.run([program("cc", "gcc"), "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        self.environment = {"LD_PRELOAD": str(library), "HOST_NAME": NAME, "HOST_RECORD": str(self._record)}
        self.point_to(address)

    def point_to(self, *addresses, delay=0):
        """Resolve to one or two addresses, after ``delay`` whole seconds."""
        draft = self._record.with_suffix(".new")
        draft.write_text(" ".join([str(delay), *addresses]))
        draft.replace(self._record)
