"""Simulates Windows by hiding POSIX-only APIs.

Python loads this module at startup when its directory is on PYTHONPATH. Third-party libraries are
imported first, because they would otherwise select their Windows code paths. Differences in
behavior, such as paths, signals and process creation, are not simulated.
"""

# ruff: noqa: F401
import asyncio
import ctypes
import getpass
import logging.handlers
import multiprocessing.pool
import os
import select
import shutil
import signal
import socket
import ssl
import stat
import subprocess
import sys
import tempfile
import time
import urllib.request
from importlib.machinery import ModuleSpec
from typing import Any

import aiohttp.web
import celery.apps.worker
import celery.backends.base
import celery.bin.celery
import celery.concurrency.prefork
import celery.concurrency.solo
import celery.concurrency.thread
import celery.events.state
import celery.worker.consumer
import click
import dotenv
import kombu.asynchronous.hub
import kombu.transport.virtual
import lmdb
import msgspec
import prometheus_client
import zmq

MODULES = ("resource", "fcntl", "pwd", "grp", "termios", "tty", "pty", "posix", "syslog", "uvloop")
NAMES: dict[Any, str] = {
    os: "fork forkpty register_at_fork killpg setsid getuid geteuid getgid getegid getpgid statvfs "
    "chown fchown lchown fchmod fchdir mkfifo fdatasync sync pread pwrite preadv pwritev readv "
    "writev sendfile eventfd O_DIRECTORY O_CLOEXEC O_NONBLOCK O_SYNC O_DSYNC uname nice sysconf "
    "openpty posix_fallocate initgroups setpgid waitid wait3 wait4 WNOHANG sched_getaffinity "
    "set_blocking",  # available on Windows since Python 3.12
    select: "epoll poll EPOLLIN",
    signal: "SIGHUP SIGKILL SIGUSR1 SIGUSR2 SIGCHLD SIGALRM SIGQUIT SIGPIPE SIGCONT SIGSTOP alarm "
    "pthread_sigmask pthread_kill sigwait setitimer siginterrupt",
    socket: "SO_REUSEPORT AF_UNIX",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime clock_gettime_ns tzset",
}


class _Missing:
    """An import hook that makes the modules in `MODULES` unavailable."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name in MODULES:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return None


def socketpair() -> tuple[socket.socket, socket.socket]:
    """Return a pair of loopback TCP sockets, as Python does on Windows."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        near = socket.create_connection(server.getsockname())
        return near, server.accept()[0]


_register = zmq.Poller.register


def register(poller: zmq.Poller, each: Any, flags: int = zmq.POLLIN | zmq.POLLOUT) -> None:
    """Register with a poller, rejecting anything but sockets, as ZeroMQ does on Windows."""
    if isinstance(each, int) and not stat.S_ISSOCK(os.fstat(each).st_mode):
        raise zmq.ZMQError(128, "not a socket")
    _register(poller, each, flags)


def _hide() -> None:
    for module, names in NAMES.items():
        for name in names.split():
            if hasattr(module, name):
                delattr(module, name)
    for name in MODULES:
        sys.modules.pop(name, None)
    sys.meta_path.insert(0, _Missing())
    zmq.Poller.register = register
    socket.socketpair = socketpair
    if hasattr(os, "process_cpu_count"):  # on Linux, it calls sched_getaffinity
        os.process_cpu_count = os.cpu_count
    ssl.enum_certificates = lambda store: []
    sys.platform = "win32"
    # Unload the RaftMQ modules that Kombu imported before the APIs were hidden.
    for name in list(sys.modules):
        if name.partition(".")[0] in ("broker", "kombu_transport", "raftlog"):
            del sys.modules[name]


_hide()
import kombu_transport  # noqa: E402
