"""Print the lowest versions that setup.cfg allows, as pip requirements.

Arguments name extras to include: `python tests/support/lowest_versions.py django dogpile`.
"""

from __future__ import annotations

import configparser
import sys
from pathlib import Path

from packaging.requirements import Requirement

SETUP = Path(__file__).resolve().parents[2] / "setup.cfg"


def lowest(requirement: str) -> str:
    """Convert `celery>=5.5,<6` to `celery==5.5`. The range must have a lower bound."""
    wanted = Requirement(requirement)
    (first,) = (bound.version for bound in wanted.specifier if bound.operator == ">=")
    marker = f"; {wanted.marker}" if wanted.marker else ""
    return f"{wanted.name}=={first}{marker}"


def main(extras: list[str]) -> None:
    """Print the pinned requirements, one per line."""
    setup = configparser.ConfigParser()
    setup.read(SETUP)
    wanted = setup["options"]["install_requires"]
    wanted += "".join(setup["options.extras_require"][extra] for extra in extras)
    lines = [line for line in wanted.splitlines() if line and not line.startswith("#")]
    pins = {}
    for line in lines:  # an extra can raise the bound of a plain install, which must work too
        pins.setdefault((Requirement(line).name, Requirement(line).marker), lowest(line))
    print("\n".join(pins.values()))


if __name__ == "__main__":
    main(sys.argv[1:])
