"""Print the requirements of all extras, each pinned to its oldest allowed version, for `make test-oldest`."""

import tomllib
from pathlib import Path

if __name__ == "__main__":
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    for requirements in project["optional-dependencies"].values():
        for requirement in requirements:
            pinned = requirement.partition(";")[0].replace(">=", "==")
            print(pinned)
            if pinned.startswith("opentelemetry-api"):  # the tests read metrics with the matching SDK
                print(pinned.replace("-api", "-sdk"))
