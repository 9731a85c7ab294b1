"""Django tasks, in a module whose name Celery's autodiscovery does not search."""

from typing import Any

from django.tasks import task

ran: list[object] = []


class OutOfStock(Exception):
    """An exception with two arguments, as is common in applications."""

    def __init__(self, article: str, left: int) -> None:
        super().__init__(article, left)


class Declined(Exception):
    """An exception that can't be unpickled, because its arguments differ from its base's."""

    def __init__(self, card: str, code: int) -> None:
        super().__init__(f"{card}: {code}")


class UnknownCard(KeyError):
    """An exception that can't be unpickled, although its base class can."""

    def __init__(self, card: str, code: int) -> None:
        super().__init__(card)


@task
def pay(error: str) -> None:
    raise {"Declined": Declined, "UnknownCard": UnknownCard, "OutOfStock": OutOfStock}[error](
        "a", 1
    )


@task
def length(text: str, *, more: str = "") -> int:
    return len(text + more)


@task
def add(x: int, y: int) -> int:
    return x + y


@task
async def add_later(x: int, y: int) -> int:
    return x + y


@task(priority=10)
def order(article: str) -> None:
    raise OutOfStock(article, 0)


@task
def note(word: str) -> None:
    ran.append(word)


@task(takes_context=True, queue_name="mail")
def describe(context: Any, *, to: str) -> dict[str, Any]:
    result = context.task_result
    return {"to": to, "id": result.id, "status": str(result.status), "attempt": context.attempt}


@task
def give_back_a_set() -> Any:
    return {1, 2}


@task(takes_context=True)
def sign_in(context: Any, user: str, password: str) -> None:
    raise ValueError(f"{password} is wrong")


@task
def diagnose(patient: str) -> None:
    raise ValueError(patient)


diagnose.func.keep_arguments = False
