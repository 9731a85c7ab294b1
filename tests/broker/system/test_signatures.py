"""Tests of reading the signatures of an application's callables."""

import functools
import inspect

import pytest

from broker.system.signatures import UNKNOWN_SIGNATURE, _without_annotations, read_signature


def log_in(host, /, user, password="", *more, port=25, **options): ...


def variadic(function):
    return functools.wraps(function)(lambda *args, **kwargs: None)


class Mailer:
    def __call__(self, user, password): ...

    @variadic
    def send(self, text): ...

    @classmethod
    def create(cls, host): ...


class RequestProxy:
    def __getattr__(self, name):
        raise RuntimeError("outside of a request")

    def __call__(self, user): ...


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (log_in, "(host, /, user, password='', *more, port=25, **options)"),
        (variadic(variadic(Mailer.create)), "(host)"),
        (Mailer(), "(user, password)"),
        (Mailer().send, "(text)"),
        (functools.cache(Mailer.create), "(host)"),
        (functools.partial(Mailer(), "ann"), "(password)"),
        (functools.update_wrapper(functools.partial(Mailer(), "ann"), log_in), "(password)"),
        (divmod, "(x, y, /)"),
    ],
)
def test_signature_has_the_parameters_that_a_caller_passes(function, expected):
    assert str(read_signature(function)) == expected


def test_wrapper_can_be_read_instead_of_the_wrapped_function():
    assert str(read_signature(variadic(log_in), follow_wrapped=False)) == "(*args, **kwargs)"


def test_unreadable_signature_accepts_every_call():
    for function in (RequestProxy(), dict, None):
        assert read_signature(function) is UNKNOWN_SIGNATURE
    UNKNOWN_SIGNATURE.bind(1, anything=2)


def test_copy_without_annotations_keeps_the_parameters():
    closed_over = 1

    def annotated(a: int, /, b: str = "b", *c: int, d: int = 4, **e: int) -> int:
        return closed_over

    assert str(inspect.signature(_without_annotations(annotated))) == "(a, /, b='b', *c, d=4, **e)"
