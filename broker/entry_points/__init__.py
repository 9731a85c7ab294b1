"""The entry points of pytest and the `raftmq` command. setup.py also installs them as `_raftmq`.

They must load under a name other than `broker`, because an application may have its own module of
that name. `kombu_transport` is no alternative, because importing it loads Kombu and `ssl`. So these
modules import RaftMQ only inside functions, and never import each other.
"""
