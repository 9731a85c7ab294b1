"""Former package of `raftmq.cli` and `raftmq.pytest_plugin`, also installed as `_raftmq`.

An editable install of 0.2.0 loads its entry points through this file. It cannot import `raftmq`,
so that directory is located from a sibling.
"""

from importlib.util import find_spec
from pathlib import Path

_sibling = find_spec("raftlog")
assert _sibling is not None and _sibling.origin is not None
__path__ = [str(Path(_sibling.origin).parents[1] / "raftmq")]
