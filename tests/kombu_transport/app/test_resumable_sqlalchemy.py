"""Tests of checkpoints inside SQLAlchemy transactions."""

import asyncio
from contextlib import suppress

import pytest
from celery import Celery

from kombu_transport.runtime.sql_reads import is_known_read
from kombu_transport.runtime.transactions import CommitGate, watch_transactions
from raftmq import resumable, run_interrupted

sql = pytest.importorskip("sqlalchemy")
orm = pytest.importorskip("sqlalchemy.orm")

pytestmark = pytest.mark.filterwarnings("error::sqlalchemy.exc.SAWarning")


class Base(orm.DeclarativeBase):
    pass


class Page(Base):
    __tablename__ = "pages"
    id = orm.mapped_column(sql.Integer, primary_key=True)
    number = orm.mapped_column(sql.Integer)


@pytest.fixture
def engine(tmp_path):
    engine = sql.create_engine(f"sqlite:///{tmp_path}/pages.db")

    @sql.event.listens_for(engine, "connect")
    def configure(connection, _):
        connection.execute("pragma synchronous = off")
        connection.execute("pragma foreign_keys = on")

    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def define():
    with Celery(broker="memory://", set_as_current=False) as app:
        yield resumable(app.task, bind=True, shared=False)


def insert(number):
    return sql.insert(Page).values(number=number)


def stored(engine):
    with engine.connect() as connection:
        return list(connection.scalars(sql.select(Page.number).order_by(Page.id)))


def session_block(engine, number, checkpoint):
    with orm.sessionmaker(engine).begin() as session:
        checkpoint()
        session.add(Page(number=number))


def engine_block(engine, number, checkpoint):
    with engine.begin() as connection:
        checkpoint()
        connection.execute(insert(number))


def bare_begin(engine, number, checkpoint):
    with engine.connect() as connection:
        transaction = connection.begin()
        checkpoint()
        connection.execute(insert(number))
        transaction.commit()


def pending_object(engine, number, checkpoint):
    with orm.Session(engine) as session:
        session.add(Page(number=number))
        checkpoint()
        session.commit()


def modified_object(engine, number, checkpoint):
    with orm.Session(engine) as session:
        session.add(page := Page())
        session.commit()
        page.number = number
        checkpoint()
        session.commit()


def flushed_object(engine, number, checkpoint):
    with orm.Session(engine) as session:
        session.add(Page(number=number))
        session.flush()
        checkpoint()
        session.commit()


def bulk_insert(engine, number, checkpoint):
    with engine.connect() as connection:
        statement = sql.insert(Page).prefix_with("OR IGNORE").returning(Page.id)
        connection.execute(statement, [{"id": number, "number": number}] * 2).all()
        checkpoint()
        connection.commit()


def failed_statement(engine, number, checkpoint):
    with engine.connect() as connection:
        with pytest.raises(sql.exc.IntegrityError):
            connection.execute(sql.insert(Page), [{"id": number, "number": number}] * 2)
        checkpoint()
        connection.commit()


def driver_statement(engine, number, checkpoint):
    with engine.connect() as connection:
        connection.exec_driver_sql("insert into pages (number) values (?)", (number,))
        checkpoint()
        connection.commit()


def released_savepoint(engine, number, checkpoint):
    with orm.Session(engine) as session:
        with session.begin_nested():
            checkpoint()
        session.execute(insert(number))
        session.commit()


def open_savepoint(engine, number, checkpoint):
    with engine.begin() as connection:
        connection.execute(insert(number))
        connection.begin_nested()
        checkpoint()


def joined_session(engine, number, checkpoint):
    with engine.begin() as connection, orm.Session(connection) as session:
        session.add(Page(number=number))
        checkpoint()
        session.commit()


def two_transactions(engine, number, checkpoint):
    with engine.begin() as outer:
        with engine.begin():
            checkpoint()
        outer.execute(insert(number))


def after_commit_while_reading(engine, number, checkpoint):
    with orm.Session(engine) as session, engine.connect() as one, engine.connect() as other:
        session.add(Page(number=number))
        session.commit()
        session.scalar(sql.select(sql.func.count(Page.id)))
        one.execute(sql.text("select * from pages")).all()
        with orm.Session(other) as bound:
            bound.get(Page, 1)
            checkpoint()


def autocommit(engine, number, checkpoint):
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(insert(number))
        checkpoint()


def async_session(engine, number, checkpoint):
    pytest.importorskip("aiosqlite")
    from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

    async def step():
        url = engine.url.set(drivername="sqlite+aiosqlite")
        sessions = async_sessionmaker(create_async_engine(url, poolclass=sql.NullPool))
        async with sessions.begin() as session:
            await session.execute(insert(number))
            checkpoint()

    asyncio.run(step())


def loading(define, engine, step):
    """Define a task that stores three pages, and return it with the position of each run."""
    starts = []

    @define
    def load(self):
        starts.append(self.progress)
        for number in range(self.progress or 0, 3):
            step(engine, number, lambda number=number: self.checkpoint(number + 1))

    return load, starts


@pytest.mark.parametrize(
    "step",
    [
        *(session_block, engine_block, bare_begin, pending_object, modified_object, flushed_object),
        *(driver_statement, released_savepoint, open_savepoint, joined_session, two_transactions),
        *(after_commit_while_reading, autocommit, bulk_insert, failed_statement),
    ],
)
def test_interruption_keeps_each_step_once(define, engine, step):
    load, starts = loading(define, engine, step)
    run_interrupted(load.s())
    assert (stored(engine), starts) == ([0, 1, 2], [None, 1, 2, 3])


def test_interruption_keeps_each_step_of_async_session(define, engine):
    pytest.importorskip("aiosqlite")
    load, starts = loading(define, engine, async_session)
    run_interrupted(load.s())
    assert (stored(engine), starts) == ([0, 1, 2], [None, 1, 2, 3])


@pytest.mark.parametrize("kind", ["session", "connection"])
def test_rollback_discards_checkpoint(define, engine, kind):
    @define
    def undo(self):
        with orm.Session(engine) if kind == "session" else engine.connect() as database:
            database.execute(insert(0))
            self.checkpoint("rolled back")
            seen = [self.progress]
            database.rollback()
            database.execute(insert(1))
            database.commit()
            seen.append(self.progress)
            database.execute(insert(2))
            self.checkpoint("outer")
            with suppress(KeyError), database.begin_nested():
                with database.begin_nested():
                    self.checkpoint("savepoint")
                raise KeyError
            database.commit()
        return [*seen, self.progress]

    assert undo() == ["rolled back", None, "outer"]


def test_failed_commit_discards_checkpoint(define, engine):
    with engine.begin() as connection:
        connection.exec_driver_sql(
            "create table links (page references pages deferrable initially deferred)"
        )

    @define
    def dangling(self):
        with engine.connect() as connection:
            connection.exec_driver_sql("insert into links values (7)")
            self.checkpoint(1)
            with pytest.raises(sql.exc.IntegrityError):
                connection.commit()
        return self.progress

    assert dangling() is None


def test_interruption_follows_listeners_of_commit(define, engine):
    ended = []

    def step(engine, number, checkpoint):
        with orm.sessionmaker(engine).begin() as session:
            sql.event.listen(session, "after_transaction_end", lambda *_: ended.append(number))
            checkpoint()

    run_interrupted(loading(define, engine, step)[0].s())
    assert ended == [0, 1, 2]


def test_transaction_of_test_fixture_does_not_defer_checkpoints(define, engine):
    with engine.connect() as connection, connection.begin() as fixture:
        connection.execute(insert(-1))

        def step(_, number, checkpoint):
            with orm.Session(connection, join_transaction_mode="create_savepoint") as session:
                session.execute(insert(number))
                checkpoint()
                session.commit()

        load, starts = loading(define, engine, step)
        run_interrupted(load.s())
        assert list(connection.scalars(sql.select(Page.number))) == [-1, 0, 1, 2]
        assert starts == [None, 1, 2, 3]
        fixture.rollback()


@pytest.mark.parametrize("change", ["add", "modify", "execute"])
def test_transaction_left_open_by_earlier_task_defers_value(engine, change):
    accepted = []
    with orm.Session(engine) as session:
        session.add(Page(number=0))
        session.commit()
        session.get(Page, 1)
        with watch_transactions(ignores_earlier=False):
            if change == "modify":
                session.scalars(sql.select(Page)).one().number = 1
            else:
                session.add(Page()) if change == "add" else session.execute(insert(1))
            CommitGate(accepted.append).offer("value")
            assert accepted == []
            session.commit()
    assert accepted == ["value"]


def test_task_that_never_commits_its_checkpoints_warns(define, engine):
    def step(engine, number, checkpoint):
        with engine.connect() as connection:
            connection.execute(insert(number))
            checkpoint()

    with pytest.warns(RuntimeWarning, match="stored none"), pytest.raises(AssertionError):
        run_interrupted(loading(define, engine, step)[0].s())


@pytest.mark.parametrize(
    ("statement", "is_read"),
    [
        ("SELECT count(*), max(updated_at) FROM t WHERE id IN (1, 2)", True),
        ("/* insert */ select 'delete; f(', \"update\" from t -- into", True),
        ("WITH a AS (SELECT 1) (SELECT * FROM a);", True),
        ("SET LOCAL search_path TO tenant", True),
        ("WITH a AS (DELETE FROM t RETURNING id) SELECT * FROM a", False),
        ("SELECT * INTO copy FROM t", False),
        ("SELECT * FROM t FOR UPDATE", False),
        ("SELECT archive(id) FROM t", False),
        ('SELECT "Archive"(1)', False),
        ("SELECT 1; TRUNCATE t", False),
        ("CALL archive", False),
    ],
)
def test_only_plain_queries_are_known_reads(statement, is_read):
    assert is_known_read(statement) is is_read
