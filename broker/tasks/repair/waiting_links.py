"""Reads which steps, chords and errbacks depend on tasks that are still in the queues."""

from collections import Counter
from collections.abc import Iterable, Iterator

from broker.client.queues.messages import Found
from broker.tasks.model.chord_keys import CHORD_KEY
from broker.tasks.model.links import UNKNOWN_LINKS, Links, read_links
from broker.tasks.repair.kept import is_kept
from broker.tasks.repair.retry_effects import fits_in_key, limited
from broker.tasks.repair.revocable import read_messages
from broker.wire.live_tasks import ROWS_MAX, LiveFilter, Stage
from broker.wire.queues import PREVIEW_MAX
from broker.wire.task_ends import sanitize_name
lazy from broker.client.client import Client


class WaitingLinks:
    """The links of the given tasks that have a message, whether it is waiting or in flight."""

    def __init__(self, client: Client, task_ids: Iterable[str]) -> None:
        self._client = client
        found = client.find_tasks(task_ids)
        # A kept task has failed already, and so have its later steps and its chord.
        places = (each for own in found.values() for each in own if not is_kept(each))
        self._links = dict(self._read(places))
        #: group ID -> the chord's links, and the tasks or inner chords that lead to it
        self._chords: dict[str, tuple[Links, set[str]]] = {}
        for id, links in self._links.items():
            for part, group, body in _chords_of(id, links):
                self._chords.setdefault(group, (body, set()))[1].add(part)

    def _read(self, places: Iterable[Found]) -> Iterator[tuple[str, Links]]:
        for _, message in read_messages(self._client, places, PREVIEW_MAX):
            links, group = read_links(message.headers, message.body), message.headers.get("group")
            if not links.is_known and isinstance(group, str):  # its group may be a chord's header
                links = links._replace(chord=sanitize_name(group))
            yield message.task_id, links

    @property
    def unknown(self) -> int:
        """The number of tasks whose message is compressed, not JSON or too large to read."""
        return sum(not links.is_known for links in self._links.values())

    def successors(self) -> dict[str, int]:
        """Count the steps that follow the tasks by name. A chord's body counts once."""
        every = (*self._links.values(), *(body for body, _ in self._chords.values()))
        return limited(Counter(name for links in every for name in links.steps))

    def chord_errbacks(self) -> dict[str, int]:
        """Count by name the errbacks that run if the tasks' chords fail."""
        return limited(Counter(name for body, _ in self._chords.values() for name in body.errbacks))

    def partly_selected_chords(self) -> dict[str, str]:
        """Return the body's name by group ID, for the chords that have other unfinished parts."""
        partial, unchecked = set(), set()
        for group, (_, parts) in self._chords.items():
            key = CHORD_KEY + group
            progress = self._client.results.chord_progress(key) if fits_in_key(group) else None
            if progress is None or progress.size is None:  # as with another result backend
                unchecked.add(group)
            elif not progress.ended and progress.count + len(parts) < progress.size:
                partial.add(group)
        for id, links in self._read_others() if unchecked else ():
            partial |= unchecked.intersection(group for _, group, _ in _chords_of(id, links))
        bodies = ((group, body) for group, (body, _) in self._chords.items() if group in partial)
        return {group: next(iter(body.steps), "") for group, body in bodies}

    def _read_others(self) -> Iterator[tuple[str, Links]]:
        """Read all other unfinished tasks, because only its body shows where a chain leads."""
        for stage in Stage:
            after: tuple[int, ...] | None = ()
            while after is not None:
                step = self._client.tasks.scan(stage, LiveFilter(), after=after, limit=ROWS_MAX)
                others = (row for row in step.rows if row.task_id not in self._links)
                yield from self._read(Found(row.queue, row.message_id, "") for row in others)
                after = step.next


def _chords_of(part: str, links: Links) -> Iterator[tuple[str, str, Links]]:
    """Yield (part, group ID, the body's links) for each chord that a task leads to, inside out."""
    while links.chord:
        yield part, links.chord, (body := links.body or UNKNOWN_LINKS)
        part, links = links.chord, body
