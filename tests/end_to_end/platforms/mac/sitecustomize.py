"""Simulates macOS by hiding Linux-only APIs.

Python loads this module at startup when its directory is on PYTHONPATH. Two macOS features are not
simulated: kqueue, which Linux lacks, and `spawn` as the default start method of `multiprocessing`.
"""

# ruff: noqa: F401
import asyncio
import ctypes
import fcntl
import getpass
import multiprocessing.util
import os
import pathlib
import resource
import select
import signal
import socket
import subprocess
import sys
import sysconfig
import time
import urllib.request
from typing import Any

import aiohttp.web
import uvloop
import zmq

FILES_MAX = 10_240
full_syncs = 0
NAMES: dict[Any, str] = {
    os: "fdatasync eventfd eventfd_read eventfd_write posix_fallocate posix_fadvise memfd_create "
    "sched_getaffinity sched_setaffinity O_DIRECT O_TMPFILE O_PATH O_NOATIME copy_file_range "
    "pidfd_open getrandom setresuid getresuid getxattr pipe2 unshare setns",
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
    socket: "SO_PEERCRED AF_NETLINK AF_PACKET TCP_USER_TIMEOUT SO_MARK SOCK_NONBLOCK SOCK_CLOEXEC "
    "TCP_KEEPIDLE SO_BINDTODEVICE TCP_QUICKACK TCP_INFO TCP_CORK",
    signal: "SIGRTMIN SIGRTMAX SIGPOLL SIGPWR SIGSTKFLT sigtimedwait sigwaitinfo pidfd_send_signal",
    resource: "prlimit RUSAGE_THREAD",
}
_files = [256]
_getrlimit, _setrlimit, _fcntl = resource.getrlimit, resource.setrlimit, fcntl.fcntl
_stat = os.stat


def getrlimit(which: int) -> tuple[int, int]:
    """Report an unlimited hard limit for open files, as macOS does."""
    if which != resource.RLIMIT_NOFILE:
        return _getrlimit(which)
    return _files[0], resource.RLIM_INFINITY


def setrlimit(which: int, limits: tuple[int, int]) -> None:
    """Reject an open file limit above `FILES_MAX`, as macOS does."""
    if which != resource.RLIMIT_NOFILE:
        return _setrlimit(which, limits)
    if not 0 <= limits[0] <= FILES_MAX:
        raise ValueError("current limit exceeds maximum limit")
    _files[0] = limits[0]
    return _setrlimit(which, (limits[0], _getrlimit(which)[1]))


def fcntl_of_mac(file: Any, command: int, argument: Any = 0) -> Any:
    """Emulate F_FULLFSYNC with `fsync`, which flushes to disk on Linux, and count the calls."""
    global full_syncs
    if command != fcntl.F_FULLFSYNC:
        return _fcntl(file, command, argument)
    full_syncs += 1
    return os.fsync(file)


def hide_proc(event: str, arguments: tuple[Any, ...]) -> None:
    """Make opening or listing /proc fail. This is an audit hook."""
    if event in ("open", "os.listdir", "os.scandir"):
        _refuse_proc(arguments[0])


def stat(path: Any, *arguments: Any, **options: Any) -> os.stat_result:
    """Call `os.stat`, but raise FileNotFoundError for paths under /proc."""
    _refuse_proc(path)
    return _stat(path, *arguments, **options)


def _refuse_proc(path: Any) -> None:
    if str(path).startswith("/proc"):
        raise FileNotFoundError(2, "No such file or directory", str(path))


def _hide() -> None:
    sysconfig.get_config_vars()  # load these first: the file name depends on the platform
    for module, names in NAMES.items():
        for name in names.split():
            if hasattr(module, name):
                delattr(module, name)
    resource.getrlimit, resource.setrlimit = getrlimit, setrlimit
    fcntl.F_FULLFSYNC = 51
    fcntl.fcntl = fcntl_of_mac
    os.stat = stat
    sys.addaudithook(hide_proc)
    if hasattr(os, "process_cpu_count"):  # on Linux, it calls sched_getaffinity
        os.process_cpu_count = os.cpu_count
    sys.platform = "darwin"


_hide()
