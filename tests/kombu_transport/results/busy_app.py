"""The result tests' application, in a worker that treats every task as read ahead."""

from kombu_transport.message import Message
from kombu_transport.results.chords import ChordMixin
from tests.support.results_app import app as app

Message._is_read_ahead = True
ChordMixin._may_end = lambda *_: False
