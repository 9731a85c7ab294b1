"""Entry points for pytest and the `raftmq` command.

setup.py also installs this package as `_raftmq`. The entry points must be importable under a name
other than `broker`, because an application may have its own module with that name.
`kombu_transport` is unsuitable because importing it loads Kombu and `ssl`. These modules therefore
import RaftMQ only inside functions, and never import each other.
"""
