"""Derives the dependencies between a workflow's tasks from their runs and messages. Does no I/O.

Celery does not store a workflow, so the graph combines three sources:

    parent IDs   the task that sent each task
    followers    the next and last steps after each task, but not the members of later groups
    links        all later steps, if the task is unfinished or its failed message was kept

A step is not the same as a task ID. An operator's retry has a new ID but is the same step, whereas
a task that calls `replace` passes its ID on to a different step.
"""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from broker.tasks.model.followers import EDGE_SIGNATURES
from broker.tasks.model.hidden_arguments import identifiers_only
from broker.tasks.model.status import Status
from broker.tasks.workflow import views
from broker.tasks.workflow.stage_views import ACTIVE, STOPPING
from broker.tasks.workflow.steps import Layout
from broker.tasks.workflow.traces import Trace, age_key, current_traces, is_replaced
from broker.tasks.workflow.views import GROUP, UNLOCK, TaskLine
from broker.text.secret_arguments import MASKED
from broker.wire.task_ends import (
    FOLLOWERS_MAX,
    REPLACED_TEXT,
    SHORTENED_TEXT,
    Follower,
    is_derived_id,
    is_failed_body,
)

LAYOUTS_MAX: Final = 200
"""Number of messages whose links are laid out even if other messages have named their steps."""
_PASSED: Final = frozenset((Status.SUCCEEDED, Status.MERGED, Status.REPLACED))
_UNSEEN: Final = "\0unseen"
_BLOCKING: Final = frozenset((*STOPPING, Status.NOT_RUN))
_PENDING: Final = frozenset((*ACTIVE, Status.NOT_SENT))


@dataclass(slots=True, eq=False, repr=False)
class Node:
    """A step of a workflow, or a group."""

    id: str
    task: str = ""
    state: Status = Status.NOT_SENT
    line: TaskLine | None = None  #: the run or message that determines `state`
    traces: list[Trace] = field(default_factory=list)  #: oldest first
    count: int = 1  #: number of tasks that the node stands for; 0 for a group
    parent: Node | None = None
    awaited: list[Node] = field(default_factory=list)  #: steps that must succeed before it is sent
    next: Node | None = None  #: a later step of its chain, or the body of its chord
    group: Node | None = None  #: the outermost group that contains it
    own_group: Node | None = None  #: the group that it is a member of
    members: list[Node] = field(default_factory=list)
    is_header: bool = False
    is_retried: bool = False
    is_canceled: bool = False  #: it had not succeeded when its workflow was canceled
    forbids_retry: bool = False  #: its workflow was canceled, even if only after it had ended
    ends_chain: bool = False  #: it has not failed, but has left later steps unsent
    chord_body: Follower | None = None  #: waits for it, or for the end of its chain

    @property
    def message(self) -> str:
        return self.line.message if self.line else ""

    @property
    def chord_id(self) -> str:
        return self.chord_body.header_id if self.chord_body else ""

    @property
    def earlier(self) -> list[Node]:
        return self.awaited if self.parent is None else [self.parent, *self.awaited]

    @property
    def was_sent(self) -> bool:
        return self.line is not None and not is_failed_body(self.line.sent_ms, self.line.error)


def dependency_order[T: Hashable](items: Iterable[T], needs: Callable[[T], Iterable[T]]) -> list[T]:
    """Sort items so that each follows those that it needs. Cycles, from reused IDs, are cut."""
    ordered: list[T] = []
    seen: set[T] = set()
    path: list[T] = []
    stack = [iter(items)]
    while stack:
        for item in stack[-1]:
            if item not in seen:
                seen.add(item)
                path.append(item)
                stack.append(iter(needs(item)))
                break
        else:
            stack.pop()
            if path:
                ordered.append(path.pop())
    return ordered


class Graph:
    """The steps of a workflow in execution order, each with its state."""

    def __init__(
        self,
        traces: Sequence[Trace],
        sizes: Mapping[str, int],
        *,
        is_changing: bool = False,
        completed: Collection[str] = (),
    ) -> None:
        """Build the graph.

        Args:
            sizes: The number of parts of each chord, by group ID, if it is known.
            is_changing: Tasks finished during the read, so their successors may be missing.
            completed: IDs of the tasks that have succeeded without a run that shows it.
        """
        self.is_changing = is_changing
        self.omits_steps = False  #: there may be more unsent steps
        self._nodes: dict[str, Node] = {}
        self._later: dict[Node, list[Node]] = {}
        self._replaced: dict[str, list[Node]] = {}
        self._sizes = Counter(sizes)
        self._unlocks = {each.line.task_id for each in traces if each.line.task == UNLOCK}
        traces = sorted(
            (each for each in traces if each.line.task != UNLOCK),
            # A message's publish time is too coarse to compare with that of a run.
            key=lambda each: (each.line.ended_ms is None, age_key(each)),
        )
        self._originals = _retried_ids(traces)
        self._group_bodies = {
            id: each.task_id
            for trace in traces
            for each in trace.followers
            if (id := members_group_id(each))
        }
        self._edges: set[tuple[Node, Node]] = set()
        self._sized = set(sizes)
        self._named: set[Node] = set()  #: by the followers of a task
        self._adjacent: set[Node] = set()  #: no step between it and a known one was omitted
        self._laid_out: set[Node] = set()  #: groups whose members a message has listed
        for trace in traces:
            self._add(trace)
        found = [node for node in self._nodes.values() if node.traces]
        for node in found:
            _choose_line(node, completed)
        for id, (first, *_) in self._replaced.items():
            # If a replacement starts with a group, Celery puts its last task in that group instead.
            if (trace := first.traces[-1]).line.group_index is not None:
                self._join(self._nodes[id], trace.line.group_id, trace.line.group_index, trace)
        for node in found:
            self._link_parent(node)
            for trace in node.traces:
                self._link_followers(node, trace)
        self._add_unsent(found)
        self._add_unseen_members()
        self._nest_groups()
        self.nodes = dependency_order(self._nodes.values(), lambda node: node.earlier)
        self._infer_states()

    def close(self) -> None:
        """Break the reference cycles, because a broker node rarely runs a full collection."""
        for node in self.nodes:
            node.parent = node.next = node.group = node.own_group = None
            node.awaited.clear()
            node.members.clear()

    def find(self, id: str) -> Node | None:
        return self._nodes.get(self._originals.get(id, id))

    def sent_after(self, node: Node) -> list[Node]:
        """Return the tasks that were sent as the later steps of a node, up to its chord's body."""
        if not self._later:
            for each in self.nodes:
                for earlier in each.awaited or filter(None, [each.group]):
                    self._later.setdefault(earlier, []).append(each)
        ends = {node.group and node.group.id, *(node.chord_body.ids if node.chord_body else ())}
        later = dependency_order(
            [node], lambda each: (n for n in self._later.get(each, ()) if n.id not in ends)
        )
        return [each for each in later if each.was_sent and each is not node]

    def cancel(self, times: Mapping[str, int]) -> None:
        """Mark the steps of canceled workflows, given the time of each cancellation by ID."""
        for id, at_ms in times.items():
            last = self.find(id)
            leading = self.leading_to(last) if last else []
            for each in leading:
                each.forbids_retry = True
            steps = [each for each in leading if not each.members]
            is_complete = last is not None and last.count and last.state in _PASSED
            if not is_complete and not all(_had_ended(each, at_ms) for each in steps):
                for each in steps:
                    each.is_canceled = each.state not in _PASSED
        senders = {node.parent for node in self.nodes}
        for node in self.nodes if times else ():
            is_blocked = node.is_canceled or any(each.is_canceled for each in node.awaited)
            if is_blocked and not (node.was_sent or node in senders or node.state in _PASSED):
                node.state, node.is_canceled = Status.NOT_RUN, True

    def leading_to(self, last: Node) -> list[Node]:
        """Return a step or group after all those that it depends on, in execution order."""

        def needs(node: Node) -> list[Node]:
            # An unsent member waits for its group, but not for the other members.
            found = [each for each in node.awaited if each is not node.own_group] + node.members
            if node is last and (group := node.own_group) and group in node.awaited:
                found += (each for each in group.awaited if each.own_group is not group)
            parent = node.parent
            is_next = parent and parent.traces and node.traces and not found
            if is_next and parent and parent.traces[0].precedes(node.traces[0]):
                found.append(parent)
            return found

        return dependency_order([last], needs)

    def last_after(self, node: Node) -> Node:
        """Return the last step or the outermost group that a node leads to."""
        later = dependency_order([node], lambda each: filter(None, [each.next or each.own_group]))
        return next((each for each in later if "\0" not in each.id), node)

    def names_all(self, steps: Sequence[Node]) -> bool:
        """Return whether these steps omit none between them, and no member of their groups."""
        for node in steps:
            if not node.was_sent and self._may_skip(node) and not node.members:
                return False
            if node.count or node in self._laid_out or node.state == Status.SUCCEEDED:
                continue
            if not node.members and node.next and not self._laid_out.isdisjoint(node.next.awaited):
                continue  # `replace` has given this header of a later chord a new ID
            senders = (each for each in node.awaited if each.count and each.own_group is not node)
            if not node.members or any(each.state in ACTIVE for each in senders if each.was_sent):
                return False
        return not any(node.id.endswith(_UNSEEN) for node in steps)

    def has_size(self, group: Node) -> bool:
        """Return whether the result backend has reported the number of a group's members."""
        return group.id in self._sized

    def _may_skip(self, node: Node) -> bool:
        return node in self._named and node not in self._adjacent

    def _node(self, id: str, task: str = "") -> Node:
        id = self._originals.get(id, id)
        node = self._nodes.get(id) or self._nodes.setdefault(id, Node(id))
        if task and node.line is None:
            node.task = task
        return node

    def _group(self, id: str) -> Node:
        node = self._node(id)
        node.count = int(node.line is not None)
        return node

    def _order(self, first: Node, second: Node) -> None:
        if first is not second and (first, second) not in self._edges:
            self._edges.add((first, second))
            second.awaited.append(first)

    def _add(self, trace: Trace) -> None:
        line = trace.line
        node = self._node(line.task_id)
        if is_replaced(line.state, line.message):
            heir, earlier = node, self._replaced.setdefault(node.id, [])
            node = self._node(f"{heir.id}\0{len(earlier)}")
            node.state, node.next, node.parent = (
                Status.REPLACED,
                heir,
                earlier[-1] if earlier else None,
            )
            runs, heir.traces = heir.traces, []
            for run in runs:  # the replacement can be recorded first
                is_attempt = run.line.task == line.task and run.line.state != Status.SUCCEEDED
                (node if is_attempt else heir).traces.append(run)
            self._order(node, heir)
            earlier.append(node)
        node.traces.append(trace)
        node.is_retried |= line.task_id in self._originals

    def _link_parent(self, node: Node) -> None:
        trace = next((each for each in node.traces if each.line.parent_id), None)
        if trace is None or trace.line.parent_id in self._unlocks:
            return
        line, parent = trace.line, self._node(trace.line.parent_id)
        if parent is self.find(line.task_id):
            return
        if replaced := self._replaced.get(parent.id):
            is_replacement = any(each.task_id == line.parent_id for each in trace.followers)
            sent_ms = line.sent_ms or 0
            if is_replacement or not parent.traces or sent_ms < _sent_ms(parent):
                parent = next((n for n in replaced[::-1] if _sent_ms(n) <= sent_ms), replaced[0])
        elif not parent.traces and line.root_id not in (parent.id, line.task_id):
            parent.parent = self._node(line.root_id)
        node.parent = parent

    def _link_followers(self, node: Node, trace: Trace) -> None:
        if trace.line.group_index is not None and node.state != Status.REPLACED:
            self._join(node, trace.line.group_id, trace.line.group_index, trace)
        node.chord_body = node.chord_body or enclosing_body(trace.line, trace.followers)
        last = node.next if node.state == Status.REPLACED and node.next else node
        count = len(trace.followers)
        for at, each in enumerate(trace.followers):
            is_group = each.task == GROUP
            step = self._group(each.task_id) if is_group else self._node(each.task_id, each.task)
            self._named.add(step)
            if count < 2 * EDGE_SIGNATURES or not EDGE_SIGNATURES <= at <= count - EDGE_SIGNATURES:
                self._adjacent.add(step)
            if each.group_index >= 0:
                self._join(step, each.group_id, each.group_index, trace)
            if last is node or last.next is None:
                last.next = step
            if each.header_id:
                header = self._group(each.header_id)
                header.is_header, header.next = True, step
                self._order(last, header)
                last = header
            self._order(last, step)
            last = step
        if node.group and node.group.id == node.chord_id:
            node.group.is_header, node.group.next = True, node.group.next or node.next

    def _join(self, node: Node, id: str, index: int, trace: Trace) -> None:
        is_read = trace.links is not None or trace.line.ended_ms
        if id in self._group_bodies and is_read and all(f.header_id != id for f in trace.followers):
            id = self._group_bodies[id]
        if id and node.group is None:
            node.group = self._group(id)
            self._sizes[id] = max(self._sizes[id], index + 1)

    def _add_unsent(self, found: list[Node]) -> None:
        """Add the steps that only the links of unfinished and failed tasks name."""
        sent = {node.group for node in self._nodes.values()}
        is_whole: dict[tuple[Follower, ...], bool] = {}
        left = LAYOUTS_MAX
        for node in found:
            is_open = node.state in _BLOCKING or node.state in _PENDING or node.ends_chain
            if not is_open and not node.is_retried:
                continue
            trace = next((each for each in node.traces if each.links), node.traces[0])
            if not is_open:
                # A retried chain has left its chord, so only the failed message names that group.
                if len(trace.followers) == FOLLOWERS_MAX:
                    self._lay_out(node, Layout(trace.links), sent)
                continue
            match trace.links:
                case {"callbacks": list(callbacks)}:
                    for callback in callbacks:
                        self._lay_out(node, Layout({"chain": [callback]}), sent, is_callback=True)
            if not trace.followers or is_whole.get(trace.followers):
                continue
            is_whole[trace.followers] = False
            if trace.links and (left > 0 or self._has_unknown_steps(trace, sent)):
                left -= 1
                layout = Layout(trace.links)
                self._lay_out(node, layout, sent)
                is_whole[trace.followers] = layout.is_complete
        self.omits_steps = any(
            not whole and len(followers) >= 2 * EDGE_SIGNATURES
            for followers, whole in is_whole.items()
        )

    def _has_unknown_steps(self, trace: Trace, sent: set[Node | None]) -> bool:
        groups = (f.task_id if f.task == GROUP else f.header_id for f in trace.followers)
        if any(self.find(id) not in sent for id in groups if id):
            return True
        return any(self._may_skip(self._node(each.task_id)) for each in trace.followers)

    def _lay_out(
        self, node: Node, layout: Layout, sent: set[Node | None], *, is_callback: bool = False
    ) -> None:
        last = node
        for stage in layout.stages:
            first = stage.tasks[0]
            if stage.kind in (views.GROUP_STEP, views.HEADER_STEP):
                step = self._group(stage.group_id or f"{first.task_id or last.id}\0group")
                step.is_header |= stage.kind == views.HEADER_STEP
                tasks = stage.tasks
                if step in sent:  # a running task may have sent only some of them
                    is_sending = node.state in ACTIVE and step not in self._laid_out
                    tasks = [
                        t for t in tasks if is_sending and t.task_id and not self.find(t.task_id)
                    ]
                self._laid_out.add(step)
                for at, task in enumerate(tasks):
                    member = self._node(task.task_id or f"{step.id}\0{at}", task.task)
                    member.group = step
                    self._order(step, member)
                sent.add(step)
            else:
                step = self._node(first.task_id or f"{last.id}\0{first.task}", first.task)
                if stage.group_id and step.group is None:
                    step.group = self._group(stage.group_id)
            self._adjacent.add(step)
            if not is_callback:
                last.next = step  # followers skip the middle of a long chain
            self._order(last, step)
            last = step

    def _add_unseen_members(self) -> None:
        seen = Counter(node.group.id for node in self._nodes.values() if node.group)
        for id, count in seen.items():
            if (missing := self._sizes[id] - count) > 0:
                node = self._node(id + _UNSEEN)
                node.state, node.count, node.group = Status.UNKNOWN, missing, self._nodes[id]

    def _nest_groups(self) -> None:
        """Put each step in the group of its successor, since only a chain's last task names it."""
        nodes = self._nodes.values()
        for node in nodes:
            if (group := node.group) is not None:
                node.own_group = group
                group.members.append(node)
        for node in dependency_order(nodes, lambda node: filter(None, (node.next, node.group))):
            outer = (node.next and node.next.group) or (node.group and node.group.group)
            node.group = outer or node.group

    def _infer_states(self) -> None:
        """Decide why each step without a run or message has none."""
        senders = {node.parent for node in self.nodes}
        units = {node.group or node for node in senders if node}
        groups = {node.group for node in self.nodes if node.count}
        for node in self.nodes:
            if node.was_sent or (node.state != Status.NOT_SENT and node.line is None):
                continue
            awaited = {each.state for each in node.awaited}
            if node.line is None and node in senders:
                node.state = Status.UNKNOWN
            elif awaited & _BLOCKING or any(each.ends_chain for each in node.awaited):
                node.state = Status.NOT_RUN
            elif awaited & _PENDING or self.is_changing:
                node.state = Status.NOT_SENT
            elif node.line is None:
                # Such a group was empty, or Celery sent it under another ID.
                is_empty = not node.count and node not in groups
                is_passed = is_empty and any((each.group or each) in units for each in node.earlier)
                node.state = Status.SUCCEEDED if is_passed else Status.UNKNOWN
            # Otherwise a chord has failed although no part has, so its body keeps that error.


def enclosing_body(task: TaskLine, followers: tuple[Follower, ...]) -> Follower | None:
    """Return the body of the chord that a task or its chain is a part of."""
    if followers and task.group_index is not None:
        # If the body is a chord, the followers name only the header of that later chord.
        return replace(followers[0], header_id=task.group_id)
    groups = {task.group_id}
    for each in followers:
        if each.header_id and each.header_id in groups:
            return each
        if each.group_id != each.header_id:
            groups.add(each.group_id)
    return None


def members_group_id(follower: Follower) -> str:
    """Return the group ID that a group's members have instead of its own, or "".

    If a chord's body is or ends with a group, Celery gives its members the ID of the header.
    """
    if follower.task != GROUP:
        return ""
    return follower.header_id or (follower.group_id if follower.group_index < 0 else "")


def ends_chain(run: TaskLine) -> bool:
    """Return whether a run has left the later steps of its chain unsent on purpose."""
    is_ignored = run.state == Status.IGNORED and run.message != REPLACED_TEXT
    return is_ignored or run.message == SHORTENED_TEXT


def _had_ended(node: Node, at_ms: int) -> bool:
    if node.line is None or not node.was_sent:
        return node.state not in (Status.NOT_SENT, Status.UNKNOWN)
    # The cancellation itself revokes steps, whose times cannot be relied on to show that.
    is_over = node.state not in (*ACTIVE, Status.REVOKED)
    return is_over and (node.line.ended_ms or node.line.sent_ms or 0) < at_ms


def _sent_ms(node: Node) -> int:
    return age_key(node.traces[0])[0]


def _choose_line(node: Node, completed: Collection[str]) -> None:
    trace = node.traces[-1]
    if len(node.traces) > 1 and node.state != Status.REPLACED:
        current, retried = current_traces(node.traces), {t.line.parent_id for t in node.traces}
        latest = (each for id, each in current.items() if id not in retried)
        trace = max(latest, key=age_key, default=trace)
    node.line, node.task = trace.line, trace.line.task
    if node.state != Status.REPLACED:
        node.state = trace.line.state
    node.ends_chain = ends_chain(trace.line)
    if node.state != Status.REPLACED and trace.line.task_id in completed:
        node.state, node.ends_chain = Status.SUCCEEDED, not trace.line.group_id


def _has_same_arguments(line: TaskLine, failed: TaskLine) -> bool:
    """Compare only the identifiers if the history has hidden the other arguments of either."""
    texts = line.arguments, failed.arguments
    if any(MASKED in text for text in texts):
        return identifiers_only(line.arguments) == identifiers_only(failed.arguments)
    return line.arguments == failed.arguments


def _retried_ids(traces: Sequence[Trace]) -> dict[str, str]:
    """Map the ID of each of an operator's retries to the original ID of its step."""
    failed = {each.line.task_id: each.line for each in traces[::-1] if each.line.state in STOPPING}
    originals: dict[str, str] = {}
    for line in (each.line for each in traces):
        run = failed.get(line.parent_id)
        if run is None or run.task != line.task or line.group_id:
            continue
        is_later = (line.sent_ms or 0) > (run.ended_ms or 1 << 62)
        if is_derived_id(line.task_id) or (is_later and _has_same_arguments(line, run)):
            originals[line.task_id] = originals.get(run.task_id, run.task_id)
    # After a redrive, the next step of a chain can look the same.
    later = {
        each.task_id for trace in traces if trace.line.task_id in failed for each in trace.followers
    }
    return {id: original for id, original in originals.items() if id not in later}
