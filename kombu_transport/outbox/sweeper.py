"""Sends the rows that their processes could not send. One elected worker does this.

The sweeper reads the oldest rows, publishes them and deletes them by ID. It keeps no cursor, which
would skip rows that commit out of order, and does not use LISTEN, which fails behind PgBouncer.
The election only avoids wasted work: two sweepers would still queue each task once.
"""

import logging
import threading
import time
from contextlib import suppress
from typing import Any, Final

from broker.client import Client
from broker.errors import LockTimeout, RaftMQError
from broker.system.background import report_failure
from kombu_transport.outbox.options import application_name, is_django_alias, outbox_options
from kombu_transport.outbox.relay import relay_of
from kombu_transport.outbox.rows import Table, now_us
from kombu_transport.runtime.locks import get_app_link
lazy from kombu_transport.outbox.django_table import DjangoTable
lazy from kombu_transport.outbox.sqlalchemy_engines import engine_of
lazy from kombu_transport.outbox.sqlalchemy_table import EngineTable

logger = logging.getLogger(__name__)

DOMAIN: Final = "celery-outbox"
INTERVAL_S: Final = 1.0
ERROR_PAUSE_S: Final = 5.0
CAMPAIGN_S: Final = 60.0
UNSWEPT_AGE_S: Final = 300
"""Age at which a row of another application suggests that no worker has that application's name."""
UNSWEPT_INTERVAL_S: Final = 60.0
"""Time between two searches for such rows, each of which scans the table."""
STRANDED_INTERVAL_S: Final = 3600.0
"""Time between two searches for old rows in other schemas, of which there may be thousands."""


def tables_of(app: Any) -> dict[str, Table]:
    """Return the tables to sweep, by a name for log messages. Raises `ConfigError` if invalid."""
    databases = outbox_options(app).databases
    tables: dict[str, Table] = {}
    for database in ["default"] if databases is None else databases:
        if is_django_alias(database):
            tables[database] = DjangoTable(database)
        else:
            engine = engine_of(database)
            name = repr(engine.url)  # masks the password
            # Engines with the same URL can use different schemas or servers.
            tables[f"{name} ({len(tables) + 1})" if name in tables else name] = EngineTable(engine)
    return tables


class Sweeper:
    """Campaigns for the application's outbox lock, and sweeps its tables while holding it."""

    def __init__(self, app: Any) -> None:
        self._app, self._name, self._tables = app, application_name(app), tables_of(app)
        self._link = get_app_link(app, "outbox-sweeper")
        self._client: Client | None = None
        self._stopping = threading.Event()
        self._errors: dict[str, str] = {}  #: the last logged error of each table
        self._unswept: dict[str, set[str]] = {}  #: the reported applications of each table
        self._next_search: dict[tuple[str, str], float] = {}  #: by table and kind of search

    def run(self) -> None:
        """Sweep until `stop` is called."""
        while not self._stopping.is_set():
            try:
                self._lead()
            except LockTimeout:
                continue
            except RaftMQError as error:
                if not self._stopping.is_set():
                    logger.warning("outbox: cannot take part in the election: %s", error)
                    self._stopping.wait(ERROR_PAUSE_S)
            except Exception as error:  # noqa: BLE001  this may be the only worker that sweeps
                report_failure("raftmq-outbox", error)
                self._stopping.wait(ERROR_PAUSE_S)

    def stop(self) -> None:
        """Make `run` return, and let another worker take over. May be called from any thread."""
        self._stopping.set()
        if self._client is not None:
            self._client.close()

    def _lead(self) -> None:
        self._client = client = self._link.client()
        if self._stopping.is_set():
            return
        election = client.election(self._name, domain=DOMAIN)
        leadership = election.campaign(CAMPAIGN_S)
        logger.info("outbox: this worker sends the remaining rows")
        try:
            while leadership.leads and not self._stopping.wait(0 if self.sweep() else INTERVAL_S):
                pass
        finally:
            self._close_tables()
            with suppress(RaftMQError):
                election.resign()

    def sweep(self) -> bool:
        """Send one batch from each table, and return whether there may be more."""
        has_more = False
        for name, table in self._tables.items():
            try:
                if relay_of(self._app).sweep(table, self._name):
                    has_more = True
                else:
                    self._report_unswept(name, table)
                    self._report_stranded(name, table)
                self._errors.pop(name, None)
            except Exception as error:  # noqa: BLE001  from any driver; the next sweep retries
                if self._errors.get(name) != str(error):
                    logger.error("outbox: cannot send the rows of database %s: %s", name, error)
                self._errors[name] = str(error)
                with suppress(Exception):
                    table.close()
        return has_more

    def _start_search(self, name: str, kind: str, interval_s: float) -> bool:
        """Return whether a table's periodic search is due, and if so, schedule the next one."""
        if is_due := time.monotonic() >= self._next_search.get((name, kind), 0.0):
            self._next_search[name, kind] = time.monotonic() + interval_s
        return is_due

    def _report_unswept(self, name: str, table: Table) -> None:
        """Log a warning for each other application whose rows have started to remain unsent."""
        if not self._start_search(name, "unswept", UNSWEPT_INTERVAL_S):
            return
        found = set(table.applications(now_us() - UNSWEPT_AGE_S * 1_000_000)) - {self._name}
        for application in sorted(found - self._unswept.get(name, set())):
            logger.warning(
                "outbox: database %s has rows of the application %r that are over %d s old. This "
                "worker sends only those of %r; run a worker whose Celery application is named %r",
                *(name, application, UNSWEPT_AGE_S, self._name, application),
            )
        self._unswept[name] = found

    def _report_stranded(self, name: str, table: Table) -> None:
        """Log the rows that 0.2.0 wrote to a tenant's own table."""
        if not self._start_search(name, "stranded", STRANDED_INTERVAL_S):
            return
        for other in table.stranded_tables(now_us() - UNSWEPT_AGE_S * 1_000_000):
            logger.error(
                "outbox: database %s has unsent tasks in a schema that this worker does not sweep. "
                "If they belong to this installation, send them with: WITH moved AS (DELETE FROM "
                "%s RETURNING *) INSERT INTO raftmq_outbox SELECT * FROM moved",
                *(name, other),
            )

    def _close_tables(self) -> None:
        for table in self._tables.values():
            with suppress(Exception):
                table.close()
