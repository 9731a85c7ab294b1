"""Tests of hiding a run's arguments, and of searching what was hidden."""

import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from urllib.parse import quote, quote_plus
from uuid import UUID

import pytest
from celery.utils.saferepr import saferepr
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.tasks.model.hidden_arguments import hide_arguments, identifiers_only
from broker.tasks.model.links import is_errback_call
from broker.tasks.model.search_words import words_of
from broker.text.hashed_text import HashedSearch, TextHasher, decode_hashed_text
from broker.text.phrases import Phrase
from broker.wire.task_ends import REPLACED_TEXT, EndState, TaskEnd, decode_end, encode_end

ID = "0b7e5c1a-4711-4d2e-9a3b-5f0e7c1d9b2a"
HASHER = TextHasher(b"test")


@dataclass
class Card:
    number: int
    holder: str


@pytest.mark.parametrize(
    ("args", "shown"),
    [
        ((4711, -999_999_999, ID, UUID(ID)), f"(4711, -999999999, '{ID}', UUID('{ID}'))"),
        ((1_000_000_000, 12.5, Decimal(7), True, None), "('***', '***', '***', '***', '***')"),
        (("482913", "4000 0566, 5566, 5556", 7), "('***', '***', 7)"),
        ((f"https://shop.example/reset/{ID}/", b"key", 7), "('***', '***', 7)"),
        ((date(1980, 1, 2), Card(4000, "O'Ann (1, 2)"), 7), "('***', '***', 7)"),
        (([1, "a"], {"ann": 2}, {3}), "([1, '***'], {'***': 2}, {3})"),
        (("it's, 1, 2", 'say "3", 4', 7), "('***', '***', 7)"),
        (("C:\\", ", 1234, b", 7), "('***'"),
        (("x" * 2000, 7), "('***', ...)"),
    ],
)
def test_only_identifiers_stay_visible(args, shown):
    assert identifiers_only(saferepr(args, 1024)) == shown


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        ("('a',) {'order': 1, 'to': {'ann': 2}}", "('***',) {'order': 1, 'to': {'***': 2}}"),
        ("{'ann@example.org': 1}", "{'***': 1}"),
        ("(1, 'cut off, 2, 3…", "(1, '***'"),
        ("(1, 40000566…", "(1, '***'"),
        ("(<Order: Ann (1, 2)>, 3)", "('***', 3)"),
        ("(A(b=B(c=[{'d': (1, 2)}])), 3)", "('***'"),
        ("[{'ann': {'bob': 1}, 'eve': 2}]", "[{'***': {'***': 1}, '***': 2}]"),
        ("code 482913", "'***'"),
        ("(not kept)", "(not kept)"),
        ("", ""),
    ],
)
def test_keyword_names_stay_and_uncertain_text_is_masked(arguments, shown):
    assert identifiers_only(arguments) == shown


@given(st.lists(st.text("'\"\\,:()[]{}<> q", max_size=6), max_size=4))
def test_no_string_shows_its_words(pieces):
    args = tuple(f"{piece}secret{piece}" for piece in pieces)
    assert "secret" not in identifiers_only(saferepr(args))


@given(st.text("'\"\\,:()[]{}<> a1…", max_size=20))
def test_any_text_gives_valid_record(text):
    end = TaskEnd("t", "i", EndState.RETRY, arguments=("(" + 100 * text)[:1024], message=50 * "a ")
    assert decode_end(encode_end(hide_arguments(end, 0, HASHER))) is not None


def test_masks_do_not_make_message_too_long():
    end = TaskEnd("t", "i", EndState.RETRY, arguments="('张三', '😀')", message=250 * "😀 ")
    assert decode_end(encode_end(hide_arguments(end, 0, HASHER))) is not None


def test_errback_of_custom_id_is_recognized():
    sent = {"parent_id": "order-7", "group_id": "group"}
    end = TaskEnd("t", "i", EndState.SUCCESS, arguments="('order-7', 'ann')", **sent)
    shown = hide_arguments(end, 0, HASHER).arguments
    assert shown == "('order-7', '***')" and is_errback_call("order-7", "group", shown)


@pytest.mark.parametrize(
    ("state", "message", "shown"),
    [
        (EndState.RETRY, "503 for url: https://x.example/r/5f0e7c1d", "503 for url: ***"),
        (EndState.IGNORED, "skipped 5f0e7c1d", "skipped ***"),
        (EndState.IGNORED, REPLACED_TEXT, REPLACED_TEXT),
        (EndState.REVOKED, "task expired", "task expired"),
    ],
)
def test_message_of_task_does_not_repeat_hidden_words(state, message, shown):
    end = TaskEnd("t", "i", state, arguments="('task for 5f0e7c1d',)", message=message)
    assert hide_arguments(end, 0, HASHER).message == shown


@pytest.mark.parametrize(
    ("error", "message", "shown"),
    [
        ("SMTPError", "code 482913 was not sent to +49 30 901820", "***"),
        ("HTTPError", "429 Client Error: Too Many Requests for url: /r/a", "status 429 ***"),
        ("OSError", "[Errno 111] Connection refused", "Errno 111 ***"),
        ("Retry", "Retry in 180s", "Retry in 180s"),
        ("Retry", "Retry in 180s: 'Ann'", "***"),
        ("OSError", "", ""),
    ],
)
def test_exception_of_retry_shows_only_its_status(error, message, shown):
    end = TaskEnd("t", "i", EndState.RETRY, arguments="(7,)", error=error, message=message)
    assert hide_arguments(end, 0, HASHER).message == shown
    assert hide_arguments(end, len(end.arguments), HASHER).message == message  # keep_arguments


WORDS = ["ann", "Ann", "jo", "o", "tom", "ada", "example", "org", "4711", "12", ID]
WORDS += ["2024-12-01T10:00:00Z", "René", "Иван", "张", "三", "علي", "😀"]
SEPARATORS = ["", " ", "@", ".", "-", "_", "+", "'", "\\", "%", "\n", "/", "“", ", "]
TEXTS = st.lists(st.tuples(st.sampled_from(SEPARATORS), st.sampled_from(WORDS)), min_size=1)
FORMS = st.sampled_from([str, json.dumps, quote, quote_plus, repr, lambda s: repr(s.encode())])


def joined(parts):
    return "".join(separator + word for separator, word in parts)


@settings(max_examples=300, deadline=None)
@given(TEXTS, st.integers(0, 5), st.integers(1, 3), FORMS, st.booleans())
def test_erasure_matches_hashed_text_like_plain_text(parts, start, length, form, embedded):
    first, *rest = parts[start % len(parts) :][:length]
    text, phrase = form(joined(parts)), Phrase(first[1] + joined(rest), embedded=embedded)
    hashed, search = decode_hashed_text(HASHER.encode(text)), HashedSearch(phrase.forms)
    is_found = search.may_be_in(hashed.salt, hashed.hashes.__contains__) and phrase.is_in(
        search.reveal(hashed, with_generated=phrase.is_generated)
    )
    assert is_found is phrase.is_in(text)


@given(TEXTS, st.sampled_from([str, repr]))
def test_search_finds_every_word_and_skeleton_has_none(parts, form):
    text = form(joined(parts))
    hashed = decode_hashed_text(HASHER.encode(text))
    assert hashed.skeleton.isascii() and set(filter(str.isalnum, hashed.skeleton)) <= set("WSIG")
    for word in words_of(text):
        search = HashedSearch([word.decode()])
        assert search.may_be_in(hashed.salt, hashed.hashes.__contains__)
        assert word in words_of(search.reveal(hashed))


def test_hashes_differ_by_salt():
    one, other = (decode_hashed_text(TextHasher(s).encode("ann")) for s in (b"n1", b"n2"))
    assert one.hashes != other.hashes


def test_long_text_is_hashed_like_a_short_one(monkeypatch):
    text = "Dear René,\nto%3Dann%40example.org \\u00e9\\n 你好 o\u2019ann " + "plain text " * 30
    in_pieces = TextHasher(b"").encode(text * 40)
    monkeypatch.setattr("broker.text.hashed_text._WHOLE_CHARS_MAX", 1 << 20)
    assert TextHasher(b"").encode(text * 40) == in_pieces
