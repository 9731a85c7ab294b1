"""Opens a store's files directly, to inspect or corrupt them."""

from collections.abc import Callable
from pathlib import Path

import lmdb

from raftlog.record import pack_txn_id, seal
from raftlog.store.records import DATABASES

MAP_BYTES = 16 << 20


def on_disk(
    path: Path,
    change: Callable[[lmdb.Transaction, dict[str, object]], None],
    *,
    keep_turn: bool = True,
) -> None:
    """Modify a closed store directly through LMDB."""
    with lmdb.open(str(path / "data"), max_dbs=8, map_size=MAP_BYTES) as env:
        dbs: dict[str, object] = {name: env.open_db(name.encode()) for name in DATABASES}
        with env.begin(write=True) as txn:
            change(txn, dbs)
            if keep_turn:
                txn.put(b"turn", seal(b"turn", pack_txn_id(txn.id())))
