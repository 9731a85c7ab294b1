"""Tests how long a client keeps the connection that its session has left."""

import pytest

from broker.client.session.former_link import RECOVERED_MS, FormerLink
from broker.protocol import Beat, encode_answer, join_answers


class ScriptedLink:
    down = is_closed = False

    def __init__(self):
        self.frames = []

    def poll_events(self):
        pass

    def receive(self):
        return self.frames.pop() if self.frames else None

    def close(self):
        self.is_closed = True


@pytest.mark.parametrize(
    ("beats", "is_closed"),
    [([None] * 3, False), ([False] * 3, False), ([True, False, True], False), ([True] * 2, True)],
)
def test_link_stays_open_until_its_node_has_been_serving_for_a_while(beats, is_closed):
    former, link = FormerLink(), ScriptedLink()
    former.keep(link)
    for number, is_serving in enumerate(beats, 1):
        if is_serving is not None:
            link.frames.append(join_answers([encode_answer(Beat(is_serving))]))
        former.poll(number * RECOVERED_MS)
    assert link.is_closed == is_closed
