"""A fork server that starts Python programs with their modules already imported.

A node or worker spends one to three seconds of CPU time on imports, and the tests start hundreds of
them. One server per kind of program imports the modules once and forks for each start. The result
behaves like `python -m MODULE ARGS`: it has its own environment, working directory and log, and it
handles signals and exits normally.

    test process --(request: arguments, log, a status socket)----> server
                                                                     | fork
                 <------(process ID, later the exit code)--------- guard
                                                                     | fork
                                                                   program

The kernel kills the guards and their programs when the server exits, and the server exits with the
test process, even if that crashes.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path
from tempfile import TemporaryFile
from types import ModuleType
from typing import IO, Any, NoReturn

REQUEST_BYTES_MAX = 1 << 20
_PR_SET_PDEATHSIG = 1
_FIXED_AT_START = ("LD_PRELOAD", "PYTHONHASHSEED")
_IMPORTED_EARLY = ("sitecustomize", "celery", "kombu", "broker", "kombu_transport", "raftlog")


class Process:
    """A started program, with the `subprocess.Popen` methods that the tests use."""

    def __init__(self, news: socket.socket, words: list[str]) -> None:
        self.args, self.returncode = words, None
        self._news = news
        self.pid = int(self._read())

    def _read(self) -> str:
        said = self._news.recv(64).decode()
        assert said, f"no status for {self.args}: its fork server was killed"
        return said

    def _has_news(self, timeout: float | None) -> bool:
        poller = select.poll()  # `select.select` rejects descriptors from 1,024 on
        poller.register(self._news, select.POLLIN)
        return bool(poller.poll(None if timeout is None else max(0, timeout) * 1000))

    def poll(self) -> int | None:
        """Return the exit code, negative for a signal, or None if the program is running."""
        if self.returncode is None and self._has_news(0):
            self.returncode = int(self._read())
            self._news.close()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code. Raise `subprocess.TimeoutExpired` after `timeout` seconds."""
        if self.returncode is None and not self._has_news(timeout):
            raise subprocess.TimeoutExpired(self.args, timeout or 0.0)
        code = self.poll()
        assert code is not None
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def die_with_parent() -> None:
    """Make the kernel kill this process when its parent exits. Call it in a new child."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _replaces_imported_module(folder: str) -> bool:
    """Return whether the folder has its own version of a module that a server imports."""
    names = (name + suffix for name in _IMPORTED_EARLY for suffix in ("", ".py"))
    return any(Path(folder, name).exists() for name in names)


def _startup_folders() -> list[str]:
    """Return the folders whose `sitecustomize` all children load, including the servers."""
    folders = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    return [each for each in folders if Path(each, "sitecustomize.py").exists()]


class Starter:
    """Starts programs from a fork server that preloads `modules` on first use."""

    warm = False
    """True only in tests. Benchmarks and demos start programs the way users do."""

    def __init__(self, *modules: str) -> None:
        self._modules = modules
        self._servers: dict[tuple[str, ...], socket.socket] = {}
        """Servers by checkout and `_FIXED_AT_START`, which a forked program cannot change."""

    def start(
        self,
        command: list[str],
        *,
        cwd: Path,
        env: dict[str, str],
        output: IO[Any],
        errors: IO[Any] | None = None,
        input: IO[Any] | None = None,
        new_session: bool = False,
    ) -> Process | subprocess.Popen[bytes]:
        """Start `python` with -m, -c or a file. Stderr goes to `errors`, or else `output`."""
        *folders, checkout = env.get("PYTHONPATH", "").split(os.pathsep)
        folders = [each for each in folders if each not in _startup_folders()]
        can_fork = command[0] == sys.executable and not any(map(_replaces_imported_module, folders))
        if self.warm and can_fork:
            streams = [input, output, errors or output]
            return self._start_warm(command[1:], checkout, cwd, env, streams, new_session)
        return subprocess.Popen(
            command,
            cwd=cwd,
            env=env,
            stdin=input or subprocess.DEVNULL,
            stdout=output,
            stderr=errors or output,
            start_new_session=new_session,
            preexec_fn=die_with_parent,
        )

    def run(
        self, command: list[str], *, cwd: Path, env: dict[str, str], timeout: float, input: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run a program like `subprocess.run` in text mode, killing it on timeout."""
        with TemporaryFile("w+") as given, TemporaryFile() as output, TemporaryFile() as errors:
            given.write(input)
            given.seek(0)
            process = self.start(
                command, cwd=cwd, env=env, output=output, errors=errors, input=given
            )
            try:
                code = process.wait(timeout)
            finally:
                process.kill()
            said = [Path(f"/proc/self/fd/{file.fileno()}").read_text() for file in (output, errors)]
        return subprocess.CompletedProcess(command, code, *said)

    def _start_warm(
        self,
        words: list[str],
        checkout: str,
        cwd: Path,
        env: dict[str, str],
        streams: list[IO[Any] | None],
        new_session: bool,
    ) -> Process:
        kind = checkout, *(env.get(name, "") for name in _FIXED_AT_START)
        if kind not in self._servers:
            self._servers[kind] = self._serve(*kind)
        asked = json.dumps([words, str(cwd), env, new_session]).encode()
        ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with its, open(os.devnull, "rb") as nothing:
            files = [its, *(stream or nothing for stream in streams)]
            socket.send_fds(self._servers[kind], [asked], [file.fileno() for file in files])
        return Process(ours, words)

    def _serve(self, checkout: str, *fixed: str) -> socket.socket:
        ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, REQUEST_BYTES_MAX)
        with its:
            subprocess.Popen(
                [sys.executable, "-m", __name__, str(its.fileno()), *self._modules],
                cwd=checkout,  # `-m` searches there first
                stdin=subprocess.DEVNULL,
                env={
                    **os.environ,
                    **{k: value for k, value in zip(_FIXED_AT_START, fixed, strict=True) if value},
                    "PYTHONPATH": os.pathsep.join([*_startup_folders(), checkout]),
                    "PYTHONUNBUFFERED": "1",
                },
                pass_fds=[its.fileno()],
            )
        return ours


# --- in the server --------------------------------------------------------------------------


def _serve(control: socket.socket) -> list[str]:
    """Fork for each request. Return only in the new program, with its arguments."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the guards
    while True:
        request, files, _, _ = socket.recv_fds(control, REQUEST_BYTES_MAX, 4)
        if not request:
            os._exit(0)
        if os.fork() == 0:
            control.close()
            die_with_parent()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            return _guard(*json.loads(request), *files)
        for file in files:
            os.close(file)


def _guard(
    words: list[str], cwd: str, env: dict[str, str], new_session: bool, news: int, *streams: int
) -> list[str]:
    child = os.fork()
    if child:
        for stream in streams:
            os.close(stream)
        with socket.socket(fileno=news) as telling:
            telling.send(str(child).encode())
            _, status = os.waitpid(child, 0)
            with contextlib.suppress(OSError):  # the test process has closed its end
                telling.send(str(os.waitstatus_to_exitcode(status)).encode())
        os._exit(0)
    os.close(news)
    die_with_parent()
    if new_session:
        os.setsid()
    os.chdir(cwd)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.environ.clear()
    os.environ.update(env)
    return words


def main() -> None:
    """Import the modules and serve requests. The rest runs in each forked program."""
    control = socket.socket(fileno=int(sys.argv[1]))
    for module in sys.argv[2:]:
        importlib.import_module(module)
    gc.collect()
    gc.freeze()
    words = _serve(control)
    path = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    sys.path[1:1] = [folder for folder in path if folder and folder not in sys.path]
    try:
        if words[0] == "-m":
            sys.argv, sys.path[0] = words[1:], os.getcwd()
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        elif words[0] == "-c":
            sys.argv, sys.path[0] = ["-c", *words[2:]], ""
            sys.modules["__main__"] = main = ModuleType("__main__")
            exec(compile(words[1], "<string>", "exec"), main.__dict__)
        else:
            sys.argv, sys.path[0] = words, str(Path(words[0]).parent)
            runpy.run_path(words[0], run_name="__main__")
    except SystemExit as end:
        _exit(end.code)
    _exit(None)


def _exit(code: object) -> NoReturn:
    """Exit as the interpreter does, but without tearing down the imported modules.

    Teardown would copy all pages shared with the server. That costs 0.25 s of CPU time, more than
    most commands need.
    """
    if code is not None and not isinstance(code, int):
        print(code, file=sys.stderr)
        code = 1
    threading._shutdown()  # type: ignore[attr-defined]  # joins non-daemon threads
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):  # the stream is closed
            stream.flush()
    os._exit((code or 0) & 0xFF)


if __name__ == "__main__":
    main()
