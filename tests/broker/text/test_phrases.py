"""Tests of which occurrences of a phrase an erasure matches."""

import json
import pickle
import random

import msgspec
import pytest

from broker.text.phrases import Phrase

ANN = "ann@example.com"


@pytest.mark.parametrize(
    ("phrase", "text"),
    [
        (ANN, "('Ann@Example.COM',)"),
        (ANN, "no such user: ann@example.com."),
        (ANN, "<ann@example.com>"),
        (ANN, repr(ANN.encode())),
        (ANN, json.dumps("to\n'ann@example.com'")),
        (ANN, repr("To:\nann@example.com")),
        (ANN, "/reset?next=to%3Dann%40example.com"),
        (ANN, "mailto:ann@example.com"),
        ("4711", "order_4711"),
        ("Jürgen Groß", json.dumps("Herr JÜRGEN GROSS")),
        ("Jürgen Groß", json.dumps("Jürgen Groß")),
        ("jürgen groß", "q=J%C3%BCrgen+Gro%C3%9F"),
        ("Jürgen", json.dumps(json.dumps({"name": "Jürgen"}))),
        ("Jürgen", repr("Jürgen".encode())),
        ("özlem ünal", json.dumps("Özlem ünal")),
        ("12/345 6", "tax=12%2F345%206"),
        (ANN, json.dumps("\u201cann@example.com\u201d")),
        (ANN, "%C2%A0ann%40example.com%C2%A0"),
        ("4711", "0b6f4c1e-4711-4d2a-9c1b-6f1f6c7a0b11 4711"),
        ("O'Brien", repr('"O\'Brien"')),
        ("+49 170 1", "tel+49 170 1"),
        ("田中太郎", "こんにちは田中太郎さん"),
    ],
)
def test_phrase_is_found(phrase, text):
    assert Phrase(phrase).is_in(text) and Phrase(phrase).may_be_in(text.encode())


@pytest.mark.parametrize(
    ("phrase", "text"),
    [
        (ANN, "joann@example.com"),
        (ANN, "mary.O'Ann@example.com"),
        (ANN, "mary.ann@example.com"),
        (ANN, "mary_ann@example.com"),
        (ANN, "ann@example.com.au"),
        (ANN, "ann@example.community"),
        (ANN, "ann smith, bob@example.com"),
        ("4711", "47110 14711"),
        ("4711", "0b6f4c1e-4711-4d2a-9c1b-6f1f6c7a0b11"),
        ("4711", "2030-01-31T08:00:00.4711"),
        (ANN, json.dumps("jöann@example.com")),
        (ANN, "mary%2Bann%40example.com"),
        ("Ren", json.dumps("René")),
        ("Jos", "Jos%C3%A9"),
        ("rgen", repr("Jürgen".encode())),
        ("Иван", json.dumps("Иванов")),
        ("Ann Lee", "Lee, Ann"),
        ("a.c", "abc"),
    ],
)
def test_similar_text_is_not_matched(phrase, text):
    assert not Phrase(phrase).is_in(text)


@pytest.mark.parametrize("dump", [pickle.dumps, msgspec.msgpack.encode, msgspec.json.encode])
def test_phrase_is_found_in_serialized_strings_of_any_length(dump):
    for length in range(130):
        assert Phrase(ANN).is_in_serialized(dump([f"{ANN} {'x' * length}"[: 15 + length], 100]))
        assert Phrase(ANN).is_in_serialized(dump([f"{'x' * length} {ANN}", 100]))
        assert not Phrase(ANN).is_in_serialized(dump([f"jo{ANN} {'x' * length}", 100]))


def test_large_binary_value_is_split_into_strings_only_near_the_phrase(monkeypatch):
    noise, searched, is_in = random.Random(1).randbytes(200_000), [], Phrase.is_in
    monkeypatch.setattr(Phrase, "is_in", lambda *args: searched.append(1) or is_in(*args))
    assert not Phrase(ANN).is_in_serialized(pickle.dumps([noise, f"jo{ANN}"]))
    assert len(searched) < 2000


def test_phrase_is_found_at_start_of_long_msgpack_string():
    for length in range(240, 380):
        assert Phrase(ANN).is_in_serialized(msgspec.msgpack.encode([f"{ANN} {'x' * length}"]))


def test_phrase_is_found_at_any_offset_in_binary_value():
    for offset in range(3950, 4120):
        value = msgspec.msgpack.encode([bytes(offset), f"{'x' * 90} {ANN}", 100])
        assert Phrase(ANN).is_in_serialized(value)
