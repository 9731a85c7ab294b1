"""Creates, verifies and restores backups. The commands are in `broker.cli`.

Start with `file_format.py`. `create.py` writes a backup, and `restore.py` builds a data directory
from one. `surviving_disks.py` and `in_place.py` recover a cluster that has lost its majority.
"""
