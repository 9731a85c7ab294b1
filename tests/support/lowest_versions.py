"""Print the lowest versions that setup.cfg allows, for pip: `celery==5.5.0 kombu==5.5.3 ...`.

python tests/support/lowest_versions.py django dogpile     the same with these extras
"""

from __future__ import annotations

import configparser
import sys
from pathlib import Path

from packaging.requirements import Requirement

SETUP = Path(__file__).resolve().parents[2] / "setup.cfg"


def lowest(requirement: str) -> str:
    """`celery>=5.5,<6` as `celery==5.5`; each range must say where it begins."""
    wanted = Requirement(requirement)
    (first,) = (bound.version for bound in wanted.specifier if bound.operator == ">=")
    marker = f"; {wanted.marker}" if wanted.marker else ""
    return f"{wanted.name}=={first}{marker}"


def main(extras: list[str]) -> None:
    """Print them, a line each."""
    setup = configparser.ConfigParser()
    setup.read(SETUP)
    wanted = setup["options"]["install_requires"]
    wanted += "".join(setup["options.extras_require"][extra] for extra in extras)
    lines = [line for line in wanted.splitlines() if line and not line.startswith("#")]
    print("\n".join(lowest(line) for line in lines))


if __name__ == "__main__":
    main(sys.argv[1:])
