"""Python programs out of a process that has imported them already.

A node or a worker spends one to three seconds of a core on its imports before it does anything,
and the tests start hundreds. Here one process for each kind imports once and forks for each
start. What it starts is what `python -m MODULE WORDS` would be: a process with an environment, a
directory and a log of its own, which ends by signals and exits as any other.

    test process --(request: arguments, log, a socket for news)--> server
                                                                     | fork
                 <------(process id, later the exit code)--------- guard
                                                                     | fork
                                                                   program

The kernel ends the guards and their programs when the server ends, and the server ends with the
test process, however that goes.
"""

from __future__ import annotations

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
_IMPORTED_EARLY = ("sitecustomize", "celery", "kombu", "broker", "kombu_transport", "raftlog")


class Process:
    """A program that was started, with the methods of `subprocess.Popen` that tests use."""

    def __init__(self, news: socket.socket, words: list[str]) -> None:
        self.args, self.returncode = words, None
        self._news = news
        self.pid = int(self._read())

    def _read(self) -> str:
        said = self._news.recv(64).decode()
        assert said, f"nobody tells how {self.args} is: its server was killed"
        return said

    def poll(self) -> int | None:
        """The exit code, if it has ended; that of a signal is negative."""
        if self.returncode is None and select.select([self._news], [], [], 0)[0]:
            self.returncode = int(self._read())
            self._news.close()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Its exit code; `subprocess.TimeoutExpired` when it has not ended by then."""
        if self.returncode is None and not select.select([self._news], [], [], timeout)[0]:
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
    """In a new child: have the kernel end it when its parent goes, however it goes."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _replaces_imported_module(folder: str) -> bool:
    """Return whether the folder has its own version of a module that a server imports."""
    names = (name + suffix for name in _IMPORTED_EARLY for suffix in ("", ".py"))
    return any(Path(folder, name).exists() for name in names)


class Starter:
    """Starts programs that need these modules; its server is started with the first one."""

    warm = False
    """Only under pytest: benchmarks and demonstrations start programs as users do."""

    def __init__(self, *modules: str) -> None:
        self._modules = modules
        self._servers: dict[tuple[str, str], socket.socket] = {}
        """By what a forked program cannot change: the checkout, and the preloaded library."""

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
        """Start `python` with its -m, -c or FILE; errors: where they go if not to `output`."""
        *folders, checkout = env.get("PYTHONPATH", "").split(os.pathsep)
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
        """Run it to its end, as `subprocess.run` does with text; it is killed at the time-out."""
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
        kind = checkout, env.get("LD_PRELOAD", "")
        if kind not in self._servers:
            self._servers[kind] = self._serve(*kind)
        asked = json.dumps([words, str(cwd), env, new_session]).encode()
        ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with its, open(os.devnull, "rb") as nothing:
            files = [its, *(stream or nothing for stream in streams)]
            socket.send_fds(self._servers[kind], [asked], [file.fileno() for file in files])
        return Process(ours, words)

    def _serve(self, checkout: str, library: str) -> socket.socket:
        ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, REQUEST_BYTES_MAX)
        with its:
            subprocess.Popen(
                [sys.executable, "-m", __name__, str(its.fileno()), *self._modules],
                cwd=checkout,  # `-m` looks there first
                stdin=subprocess.DEVNULL,
                env={
                    **os.environ,
                    **({"LD_PRELOAD": library} if library else {}),
                    "PYTHONPATH": checkout,
                    "PYTHONUNBUFFERED": "1",
                },
                pass_fds=[its.fileno()],
            )
        return ours


# --- in the server --------------------------------------------------------------------------


def _serve(control: socket.socket) -> list[str]:
    """Fork for each request. Returns only in a new program: its module and words."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel buries the guards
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
            with contextlib.suppress(OSError):  # nobody wants to know any more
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
    """Import, and fork for each request; what comes after that happens in the new program."""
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
    """End as the interpreter does, but for taking apart what was imported.

    That would first copy all of it out of the server's memory: a quarter of a second of a core,
    more than most commands take.
    """
    if code is not None and not isinstance(code, int):
        print(code, file=sys.stderr)
        code = 1
    threading._shutdown()  # type: ignore[attr-defined]  # waits for threads, as the interpreter
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):  # it is closed
            stream.flush()
    os._exit((code or 0) & 0xFF)


if __name__ == "__main__":
    main()
