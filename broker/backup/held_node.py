"""Carries out the requests of an in-place recovery in a node that has stopped for it.

The node takes no step by itself, so an interrupted recovery waits for the command to run again.
"""

import asyncio
import dataclasses
import logging
import os
import shutil
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

import msgspec

from broker.backup.file_format import MODE, Backup
from broker.backup.restore import restore_data_directory
from broker.backup.restored_state import rebuild_cluster
from broker.backup.surviving_disks import StoreReader
from broker.config import Config
from broker.core.cluster.members.identity import ClusterIdentity
from broker.errors import ConfigError, Unavailable
from broker.server.joining import stored_owner
from broker.server.markers import Marker
from broker.server.recovery import files
from broker.server.recovery import messages as m
from broker.server.recovery.reports import open_stopped, report_directory
from broker.server.recovery.requests import (
    NOT_HELD,
    REPORTED_ERRORS,
    check_cluster,
    check_recipient,
    survey_response,
)
from broker.server.standby_ports import standby_ports
from raftlog.store.disk_sync import sync_directory
from raftlog.store.permissions import DIRECTORY_MODE

CHECK_S: Final = 0.2
REASON: Final = (
    "this node has stopped for a recovery. Unless that command is still running, run `raftmq node "
    "recover --in-place` again on one node"
)
log = logging.getLogger("raftmq.node")


async def serve_recovery(config: Config) -> None:
    """Serve until the recovery is committed or canceled.

    Raise `OSError` if a port cannot be opened.
    """
    log.warning("%s", REASON)
    loop, path = asyncio.get_running_loop(), Path(config.data_dir)
    inbox: asyncio.Queue[tuple[m.Request, Callable[[m.Response], None]]] = asyncio.Queue(1)
    is_busy, stopped = False, threading.Event()

    def receive(request: m.Request, send: Callable[[m.Response], None]) -> None:
        nonlocal is_busy
        if is_busy:
            send(m.Response(request.number, is_pending=True))
        else:
            is_busy = True
            inbox.put_nowait((request, send))

    with (
        standby_ports(config, receive, REASON),
        closing(HeldNode(config, stopped.is_set)) as node,
        ThreadPoolExecutor(1, "raftmq-recovery") as thread,  # the probes must succeed meanwhile
        ExitStack() as ending,
    ):
        ending.callback(stopped.set)
        while Marker.RECOVERY.is_in(path) and not node.is_committed():
            with suppress(TimeoutError):
                request, send = await asyncio.wait_for(inbox.get(), CHECK_S)
                send(await loop.run_in_executor(thread, node.respond, request))
            is_busy = not inbox.empty()


class HeldNode:
    """Obeys the attempt that has most recently sent a `HoldNode`."""

    def __init__(self, config: Config, is_stopping: Callable[[], bool]) -> None:
        self._config, self._path, self._is_stopping = config, Path(config.data_dir), is_stopping
        self._attempt: bytes | None = None
        self._last: tuple[m.Request, m.Response] | None = None
        self._opened = ExitStack()
        self._reader: StoreReader | None = None
        self._part = b""

    def is_committed(self) -> bool:
        return (self._path / files.COMMITTED).exists()

    def respond(self, request: m.Request) -> m.Response:
        """Carry out a request, unless it repeats the previous one."""
        if self._last is None or self._last[0] != request:
            try:
                check_recipient(request, self._config)
                self._last = request, self._run(request)
            except REPORTED_ERRORS as error:
                log.error("a step of the recovery has failed: %s", error)
                self._last = request, m.Response(request.number, error=str(error))
        return self._last[1]

    def close(self) -> None:
        """Close the old store, and free the memory of its shards."""
        self._reader = None
        self._opened.close()

    def _run(self, request: m.Request) -> m.Response:
        match request.step:
            case m.Survey():
                return survey_response(request, self._config, self._report())
            case m.HoldNode() as step:
                check_cluster(step, report := self._report())
                self._attempt = request.attempt
                return m.Response(request.number, report=report)
            case m.Release() if self._attempt in (None, request.attempt):
                # Another attempt's data stays, because other nodes may have switched to it.
                if self._prepared() in (b"", request.attempt):
                    Marker.RECOVERY.remove(self._path)
            case _ if request.attempt != self._attempt:
                raise Unavailable(NOT_HELD)
            case m.Read() as step:
                return m.Response(request.number, data=self._read(step))
            case m.Write() as step:
                self._write(step)
            case m.Prepare(charter=charter):
                self._prepare(charter)
            case m.Commit():
                if self._prepared() != request.attempt:
                    raise ConfigError("its recovered data is missing")
                files.commit(self._path)
                return m.Response(request.number, is_pending=True)
        return m.Response(request.number)

    def _report(self) -> m.NodeReport:
        self.close()
        (self._path / files.WORK).mkdir(DIRECTORY_MODE, exist_ok=True)
        report = report_directory(self._path)
        return msgspec.structs.replace(report, is_held=True, prepared=self._prepared())

    def _prepared(self) -> bytes:
        owner = stored_owner(self._path / files.PREPARED)
        return b"" if owner is None else bytes.fromhex(owner.cluster)

    def _read(self, step: m.Read) -> bytes:
        if self._reader is None:
            owner = stored_owner(self._path)
            if owner is None or owner.charter is None:
                raise ConfigError("its data directory cannot be read")
            store = self._opened.enter_context(open_stopped(self._path, owner))
            self._reader = StoreReader(store, owner.charter.shards)
        if not step.offset:
            self._part = msgspec.msgpack.encode(self._reader.part(step.shard, step.request))
        return self._part[step.offset : step.offset + m.CHUNK_BYTES]

    def _write(self, step: m.Write) -> None:
        if not step.offset:
            self.close()
            with suppress(FileNotFoundError):
                shutil.rmtree(self._path / files.PREPARED)
        flags = os.O_WRONLY | os.O_CREAT | (0 if step.offset else os.O_TRUNC)
        with os.fdopen(os.open(self._path / files.BACKUP, flags, MODE), "wb") as file:
            file.seek(step.offset)
            file.write(step.data)

    def _prepare(self, charter: ClusterIdentity) -> None:
        with Backup(self._path / files.BACKUP) as backup:
            cluster = rebuild_cluster(backup, keeps_webhooks=True)
            config = dataclasses.replace(
                self._config,
                data_dir=str(self._path / files.PREPARED),
                join="",
                cluster_nodes=charter.peers(),
                cluster_name=charter.name,
                shards=charter.shards,
                replication_factor=cluster.replication_factor or charter.replication_factor,
            )
            restore_data_directory(config, charter.cluster, backup, cluster, self._check_running)
        (self._path / files.BACKUP).unlink()
        sync_directory(self._path / files.WORK)
        sync_directory(self._path)

    def _check_running(self, progress: str) -> None:
        if self._is_stopping():
            raise Unavailable("it is stopping")
