"""A transactional outbox: a task is queued exactly once if its transaction commits.

    with transaction.atomic(), outbox():    # SQLAlchemy: outbox(session)
        book.delay(order.pk)

Inside the block, each message is written to a table instead of being published (`capture.py`).
After the commit, the same process publishes the rows and deletes them (`relay.py`). One worker
sends any rows that remain (`sweeper.py`).

This package is also a Django app. If it is installed, `delay_on_commit` uses the outbox.
"""

from contextlib import AbstractContextManager
from typing import Any

import kombu_transport.require_broker  # noqa: F401
from broker.errors import ConfigError
from kombu_transport.outbox.capture import capturing
lazy from kombu_transport.outbox.django_table import DjangoTransaction
lazy from kombu_transport.outbox.sqlalchemy_table import SessionTransaction, define_table

__all__ = ["outbox", "outbox_table"]


def outbox(session: Any = None, *, using: str | None = None) -> AbstractContextManager[None]:
    """Return a context manager that ties the tasks sent inside it to a database transaction.

    Args:
        session: A SQLAlchemy `Session`. Without one, Django's connection is used.
        using: The alias of the Django database, by default "default".

    Raises:
        ConfigError: The outbox is not set up for this database. Sending a chord inside the block
            also raises it.
    """
    if session is None:
        return capturing(DjangoTransaction(using or "default"))
    if using is not None or isinstance(session, str):
        raise ConfigError(
            "pass either a SQLAlchemy session, or using= with a Django database alias"
        )
    return capturing(SessionTransaction(session))


def outbox_table(metadata: Any) -> Any:
    """Add the outbox table to a SQLAlchemy `MetaData`, for `create_all` or Alembic. Return it."""
    return define_table(metadata)
