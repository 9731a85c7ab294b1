"""Tests that tracking SQLAlchemy's transactions changes nothing in the application."""

import os
import shutil
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
from celery.exceptions import SoftTimeLimitExceeded

from kombu_transport.runtime import transactions
from kombu_transport.runtime.transactions import CommitGate, watch_transactions
from tests.support.cluster import ROOT, eventually

sql = pytest.importorskip("sqlalchemy")
orm = pytest.importorskip("sqlalchemy.orm")


class Base(orm.DeclarativeBase):
    pass


class Incomparable(sql.TypeDecorator):
    impl, cache_ok = sql.Integer, True

    def compare_values(self, x, y):
        raise SoftTimeLimitExceeded if "timeout" in (x, y) else ValueError


class Book(Base):
    __tablename__ = "books"
    id = orm.mapped_column(sql.Integer, primary_key=True)
    price = orm.mapped_column(sql.Integer)
    shape = orm.mapped_column(Incomparable)
    cover = orm.relationship("Cover", uselist=False)


class Cover(Base):
    __tablename__ = "covers"
    id = orm.mapped_column(sql.Integer, primary_key=True)
    book_id = orm.mapped_column(sql.ForeignKey(Book.id))


def is_deferred():
    accepted = []
    CommitGate(accepted.append).offer("value")
    return not accepted


@pytest.fixture
def watching():
    with watch_transactions(ignores_earlier=False):
        yield


@pytest.fixture
def session(watching):
    engine = sql.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.execute(sql.insert(Book).values(id=1, price=1000, shape=1))
        session.commit()
        yield session
    engine.dispose()


# --- drivers ----------------------------------------------------------------------------------


def engine_with_driver(name, **attributes):
    """Return a SQLite engine that has the name and attributes of another driver."""
    factory = type("Driver", (sqlite3.Connection,), attributes)
    engine = sql.create_engine("sqlite://", connect_args={"factory": factory})
    engine.dialect.driver = name
    return engine


@pytest.mark.parametrize(
    ("name", "state", "defers"),
    [
        ("mysqlconnector", {"_autocommit": False, "in_transaction": False}, True),
        ("mysqlconnector", {"_autocommit": True, "in_transaction": False}, False),
        ("mysqlconnector", {"_autocommit": True, "in_transaction": True}, True),
        ("mysqlconnector", {}, True),
        ("unknown", {}, True),
    ],
)
def test_autocommit_property_that_may_query_is_not_read(watching, name, state, defers):
    reads = []
    with engine_with_driver(name, autocommit=property(reads.append), **state).connect() as database:
        database.exec_driver_sql("create table pages (number)")
        assert (reads, is_deferred()) == ([], defers)


@pytest.mark.parametrize(("name", "value"), [("psycopg", property(bool)), ("unknown", True)])
def test_autocommit_of_driver_does_not_defer_value(watching, name, value):
    with engine_with_driver(name, autocommit=value).connect() as connection:
        connection.exec_driver_sql("create table pages (number)")
        assert not is_deferred()


def test_statement_that_is_not_a_string_counts_as_write(watching):
    """psycopg also accepts bytes and `Composed` objects."""
    engine = sql.create_engine("sqlite://")

    @sql.event.listens_for(engine, "before_cursor_execute", retval=True)
    def decode(connection, cursor, statement, parameters, *_):
        return statement.decode(), parameters

    with engine.connect() as connection:
        assert (connection.exec_driver_sql(b"select 7").scalar(), is_deferred()) == (7, True)


def test_lost_connection_is_not_reopened(watching):
    engine = sql.create_engine("sqlite://")
    sql.event.listen(engine, "handle_error", lambda error: setattr(error, "is_disconnect", True))
    sql.event.listen(engine, "handle_error", lambda error: error.connection.rollback())
    with engine.connect() as connection:
        with pytest.raises(sql.exc.OperationalError):
            connection.exec_driver_sql("invalid")
        assert connection.invalidated


@pytest.fixture(scope="module")
def mariadb(tmp_path_factory):
    """The socket of a server with an empty database `test`."""
    pytest.importorskip("mysql.connector")
    program = shutil.which("mariadbd") or pytest.skip("needs MariaDB")
    folder = tmp_path_factory.mktemp("mariadb")
    options = ["--no-defaults", f"--datadir={folder}/data", "--skip-networking"]
    options += [f"--basedir={Path(program).parents[1]}"]
    options += ["--user=root"] if os.geteuid() == 0 else []
    subprocess.run(["mariadb-install-db", *options], check=True)
    socket = folder / "socket"
    server = subprocess.Popen([program, *options, f"--socket={socket}", "--skip-grant-tables"])
    try:
        eventually(socket.exists, 60, "MariaDB to start")
        yield str(socket)
    finally:
        server.kill()
        server.wait()


@pytest.mark.long
@pytest.mark.parametrize("use_pure", [False, True])
@pytest.mark.parametrize(
    ("autocommit", "setting", "defers"), [(False, 0, True), (True, 1, False), (True, 0, True)]
)
def test_mysql_connector_gets_no_extra_query(
    mariadb, watching, use_pure, autocommit, setting, defers
):
    if not (use_pure or sys.modules["mysql.connector"].HAVE_CEXT):
        pytest.skip("needs the C extension of MySQL Connector")
    options = {"unix_socket": mariadb, "use_pure": use_pure, "autocommit": autocommit}
    engine = sql.create_engine("mysql+mysqlconnector://root@/test", connect_args=options)
    with engine.connect() as connection:
        run = connection.exec_driver_sql
        run("CREATE OR REPLACE TABLE pages AS SELECT seq FROM seq_1_to_5")
        run(f"SET autocommit = {setting}")
        connection.commit()
        run("INSERT INTO pages VALUES (6)")
        assert is_deferred() is defers
        connection.commit()
        run("SELECT SQL_CALC_FOUND_ROWS * FROM pages LIMIT 2").all()
        assert run("SELECT FOUND_ROWS()").scalar() == 6
    engine.dispose()


# --- sessions ---------------------------------------------------------------------------------


def test_replaced_relationship_is_not_loaded(session):
    book, statements = session.get(Book, 1), []
    sql.event.listen(session.bind, "before_cursor_execute", lambda *args: statements.append(args))
    book.cover = None
    assert (is_deferred(), statements) == (True, [])


def test_assignment_of_equal_value_does_not_defer_value(session):
    session.get(Book, 1).price = 1000
    assert not is_deferred()


def test_value_that_cannot_be_compared_counts_as_change(session):
    session.get(Book, 1).shape = 2
    assert is_deferred()


def test_soft_time_limit_during_comparison_reaches_task(session):
    session.get(Book, 1).shape = "timeout"
    with pytest.raises(SoftTimeLimitExceeded):
        is_deferred()


# --- threads and installation -----------------------------------------------------------------


def test_transactions_can_start_during_checkpoint(session):
    """`asyncio.to_thread` shares the task's context. The profiler stands in for its thread."""
    others = []

    def start_transaction(*_):
        if len(others) < 100:
            others.append(orm.Session())
            others[-1].begin()

    session.begin()
    profiler = sys.getprofile()
    sys.setprofile(start_transaction)
    try:
        assert is_deferred()
    finally:
        sys.setprofile(profiler)


FIRST_TASK = """
import sqlalchemy as sql
from concurrent.futures import ThreadPoolExecutor
from kombu_transport.runtime.transactions import watch_transactions

def run_task():
    with watch_transactions(ignores_earlier=False):
        pass

@sql.event.listens_for(sql.Engine, "before_cursor_execute")
def switch_threads(*_):
    ThreadPoolExecutor().submit(run_task).result()

with sql.create_engine("sqlite://").connect() as connection:
    print(connection.scalar(sql.select(7)))
"""


@pytest.mark.slow
def test_first_task_does_not_fail_query_of_another_thread():
    assert subprocess.check_output([sys.executable, "-c", FIRST_TASK], cwd=ROOT) == b"7\n"


def test_sqlalchemy_that_cannot_be_imported_does_not_fail_task(monkeypatch, tmp_path, caplog):
    (tmp_path / "sqlalchemy.py").write_text("assert False, 'this Python is too new'")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "sqlalchemy")
    monkeypatch.delitem(sys.modules, "kombu_transport.runtime.sqlalchemy_transactions", False)
    assert transactions._sqlalchemy_support.__wrapped__() is None
    assert "this Python is too new" in caplog.text
