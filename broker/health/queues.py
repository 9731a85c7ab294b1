"""Health checks for queue backlogs and dead letters."""

from urllib.parse import quote

from broker.health.rules import (
    FLOOD,
    FLOOD_SHARE,
    HAS_LEADER,
    NAMES_MAX,
    OF_QUEUE,
    UNCONSUMED_S,
    WAITS_S,
    WARNING,
    CheckInput,
    CheckResults,
    Scope,
    rule,
)
from broker.health.text import is_or_are, queue_link, queue_names
from broker.text.formatting import age_text, count_text, percent_text, timestamp_text
from broker.wire.queues import FAILED_TASKS, LOST_TASKS, OPERATOR_QUEUES, UNROUTABLE_TASKS

_FOR_WORKERS = ", ".join(f'queue!="{name}"' for name in sorted(OPERATOR_QUEUES))


@rule(
    "operations/runbook.md#delivery-is-paused-after-a-restore",
    "Run `raftmq task dismiss` for the tasks that have finished, then `raftmq cluster resume`.",
)
def _check_restore_pause(seen: CheckInput) -> CheckResults:
    if (backup_ms := seen.status.restore_pause_ms) is not None:
        text = (
            "Delivery is paused in all virtual hosts, because the cluster was "
            f"restored to its state of {timestamp_text(backup_ms)}."
        )
        yield WARNING, text, "/queues"


@rule(
    "operations/runbook.md#a-queue-is-growing",
    "Start more workers, or check for hung tasks.",
    "RaftMQQueueWaits",
    f"{OF_QUEUE} (raftmq_queue_oldest_message_age_seconds{{{_FOR_WORKERS}}})",
    f"> {WAITS_S}",
    "Messages have been waiting in queue {{ $labels.queue }} for more than an hour.",
    lasts="5m",
    scope=Scope.QUEUE,
)
def _check_message_age(seen: CheckInput) -> CheckResults:
    late = [
        queue
        for queue in seen.status.queues
        if (queue.oldest_age_s or 0.0) > WAITS_S
        and not queue.is_paused
        and queue.name not in OPERATOR_QUEUES
    ]
    if late:
        oldest = age_text(max(queue.oldest_age_s or 0.0 for queue in late))
        yield (
            WARNING,
            f"Messages have been waiting for up to {oldest} in {queue_names(late)}.",
            queue_link(late),
        )


@rule(
    "operations/runbook.md#a-queue-is-growing",
    "Start a worker that consumes from the queue.",
    "RaftMQQueueWithoutConsumers",
    f'{OF_QUEUE} (raftmq_queue_messages{{state="ready", {_FOR_WORKERS}}})',
    f"> 0 and {OF_QUEUE} (raftmq_queue_consumers) == 0",
    "There are no consumers for the ready messages in queue {{ $labels.queue }}.",
    lasts="5m",
    scope=Scope.QUEUE,
)
def _check_consumers(seen: CheckInput) -> CheckResults:
    queues = [
        queue
        for queue in seen.status.queues
        if queue.ready
        and not queue.consumers
        and not queue.is_paused
        and not (queue.exclusive or queue.auto_delete)
        and queue.name not in OPERATOR_QUEUES
        and (queue.oldest_age_s or 0.0) > UNCONSUMED_S
        # `_check_message_age` takes over, but the webhook must not report this as resolved.
        and (
            seen.for_webhook
            or (queue.oldest_age_s or 0.0) <= WAITS_S
            or seen.is_muted("RaftMQQueueWaits", queue.vhost, queue.name)
        )
    ]
    if queues:
        count = count_text(sum(queue.ready for queue in queues), "message")
        yield (
            WARNING,
            f"There are no consumers for the {count} in {queue_names(queues)}.",
            queue_link(queues),
        )


@rule(
    "operations/runbook.md#a-queue-is-paused",
    "Resume delivery with `raftmq queue resume`.",
    "RaftMQQueuePaused",
    f"{OF_QUEUE} (raftmq_queue_paused)",
    f'== 1 and {OF_QUEUE} (raftmq_queue_messages{{state="ready"}}) > 0',
    "Messages are waiting in queue {{ $labels.queue }} because it is paused.",
    lasts="1h",
    scope=Scope.QUEUE,
)
def _check_paused(seen: CheckInput) -> CheckResults:
    queues = [
        queue
        for queue in seen.status.queues
        if queue.is_paused
        and not queue.paused_by_restore
        and (queue.oldest_age_s or 0.0) > UNCONSUMED_S
    ]
    if queues:
        count = count_text(sum(queue.ready for queue in queues), "message")
        oldest = age_text(max(queue.oldest_age_s or 0.0 for queue in queues))
        have = "has" if count.startswith("1 ") else "have"
        are = f"is paused{queues[0].pause_text}" if len(queues) == 1 else "are paused"
        text = f"{count} {have} waited for up to {oldest} in {queue_names(queues)}, which {are}."
        yield WARNING, text, queue_link(queues)


@rule(
    "guides/fairness-and-rate-limits.md#inspect-keys",
    "Other keys still get their fair share. Add workers, or limit, hold or purge this key.",
    "RaftMQKeyFloods",
    'max by (job, vhost, queue, key) (raftmq_key_messages{state="ready", key!=""})',
    f">= {FLOOD} >= on (job, vhost, queue) group_left () "
    f'{FLOOD_SHARE:g} * {OF_QUEUE} (raftmq_queue_messages{{state="ready"}})',
    "Key {{ $labels.key }} accounts for most of the messages in queue {{ $labels.queue }}.",
    lasts="15m",
    scope=Scope.QUEUE,
)
def _check_key_floods(seen: CheckInput) -> CheckResults:
    yield from _key_floods(seen, held=False)


@rule(
    "guides/fairness-and-rate-limits.md#inspect-keys",
    "Its messages wait until the hold ends. Release or purge this key.",
    scope=Scope.QUEUE,
)
def _check_held_key_floods(seen: CheckInput) -> CheckResults:
    yield from _key_floods(seen, held=True)


def _key_floods(seen: CheckInput, *, held: bool) -> CheckResults:
    for queue in seen.status.queues:
        for key in queue.largest_keys[:1]:
            # Like the Prometheus alert, the webhook's warning continues during a hold.
            if held != (key.is_held and not seen.for_webhook):
                continue
            is_flood = key.key and key.ready >= max(FLOOD, FLOOD_SHARE * queue.ready)
            if is_flood and queue.consumers and (queue.oldest_age_s or 0.0) > UNCONSUMED_S:
                part = percent_text(key.ready / queue.ready)
                part = "all" if key.ready >= queue.ready else f"{part} of the"
                share = f"{part} {queue.ready:,} ready messages"
                who = "One fairness key" if seen.for_webhook else f"Fairness key '{key.key}'"
                has = "is held, and has" if held else "has"
                text = f"{who} {has} {share} in {queue_names([queue])}."
                if seen.for_webhook:  # a key may identify a customer
                    yield WARNING, text, queue_link([queue])
                else:
                    link = f"{queue_link([queue])}/keys?key={quote(key.key, safe='')}"
                    about = {"vhost": queue.vhost, "queue": queue.name, "key": key.key}
                    yield WARNING, text, link, about


@rule(
    "operations/runbook.md#messages-are-parked",
    "Find out why the messages were dead-lettered, then requeue or delete them.",
    "RaftMQMessagesParked",
    f'{OF_QUEUE} (raftmq_queue_messages{{state="parked"}})',
    "> 0",
    "There are dead letters in queue {{ $labels.queue }} that no dead-letter exchange received.",
    scope=Scope.QUEUE,
)
def _check_dead_letters(seen: CheckInput) -> CheckResults:
    queues = [queue for queue in seen.status.queues if queue.parked]
    if queues:
        count = count_text(sum(queue.parked for queue in queues), "dead letter")
        yield WARNING, f"There {is_or_are(count)} {count} in {queue_names(queues)}.", "/dead"


@rule(
    "guides/reliable-tasks.md#keep-failed-tasks",
    "Run `raftmq task retry`, which unlike a redrive skips tasks that have since succeeded. Purge "
    "the rest, or let them expire with a `message-ttl` policy.",
    "RaftMQFailedTasksGrow",
    f"{OF_QUEUE} (raftmq_queue_failed_growth)",
    "> 0",
    "Failed tasks are accumulating in queue {{ $labels.queue }}, which has no limit.",
    lasts="15m",
    scope=Scope.QUEUE,
)
def _check_failed_growth(seen: CheckInput) -> CheckResults:
    queues = [queue for queue in seen.status.queues if queue.failed_growth]
    if queues:
        count = count_text(sum(queue.ready for queue in queues), "failed task")
        new = sum(queue.failed_growth for queue in queues)
        text = (
            f"There are {count} in {queue_names(queues)}, including {new:,} from the last day. "
            f"Without a TTL or a length limit, {FAILED_TASKS} grows until the disk is full."
        )
        yield WARNING, text, queue_link(queues)


@rule(
    "operations/runbook.md#tasks-were-lost",
    "Run `raftmq task retry --state lost` or `raftmq task dismiss --lost`, with the tasks' virtual "
    "host in the URL.",
    "RaftMQLostTasksKept",
    f'{OF_QUEUE} (raftmq_queue_messages{{state="ready", queue="{LOST_TASKS}"}})',
    "> 0",
    "Tasks that were lost with their process or worker are waiting in queue {{ $labels.queue }}.",
    scope=Scope.QUEUE,
)
def _check_kept_tasks(seen: CheckInput) -> CheckResults:
    for queue in seen.status.queues:
        if queue.name == LOST_TASKS and queue.ready:
            known = [*filter(None, queue.lost_names)]
            names = ", ".join(known[:NAMES_MAX])
            if known[NAMES_MAX:]:
                names += " and others"
            elif known and "" in queue.lost_names:
                names += " and perhaps others"
            one = queue.ready == 1
            text = (
                f"{count_text(queue.ready, 'task')}{f' ({names})' if names else ''} "
                f"{'was lost with its' if one else 'were lost with their'} process or worker, and "
                f"{'is' if one else 'are'} kept in {queue_names([queue])}. "
                f"{'It' if one else 'Each'} may have finished, or never started."
            )
            yield WARNING, text, queue_link([queue]), {"vhost": queue.vhost, "queue": queue.name}


@rule(
    "operations/runbook.md#tasks-are-unroutable",
    f"Add a binding and run `raftmq queue redrive {UNROUTABLE_TASKS}`, or redrive with --to.",
    "RaftMQTasksUnroutable",
    f'{OF_QUEUE} (raftmq_queue_messages{{state="ready", queue="{UNROUTABLE_TASKS}"}})',
    "> 0",
    "Tasks that matched no binding are waiting in queue {{ $labels.queue }}.",
    scope=Scope.QUEUE,
)
def _check_unroutable(seen: CheckInput) -> CheckResults:
    queues = [each for each in seen.status.queues if each.name == UNROUTABLE_TASKS and each.ready]
    if queues:
        count = count_text(sum(queue.ready for queue in queues), "task")
        text = f"{count} matched no binding and {is_or_are(count)} kept in {queue_names(queues)}."
        yield WARNING, text, queue_link(queues)


@rule(
    "operations/runbook.md#most-nodes-are-down",
    "Make sure that a majority of the nodes are running.",
    "RaftMQMessagesCannotLeave",
    f'{OF_QUEUE} (raftmq_queue_messages{{state="departing"}})',
    f"> 0 and on (job) min by (job) ({HAS_LEADER}) == 0",
    "Messages cannot leave queue {{ $labels.queue }}: their destination shard has no leader.",
    lasts="1m",
    scope=Scope.QUEUE,
)
def _check_stuck_transfers(seen: CheckInput) -> CheckResults:
    queues = [queue for queue in seen.status.queues if queue.departing]
    if queues and not seen.is_outdated and any(not shard.leader for shard in seen.status.shards):
        count = count_text(sum(queue.departing for queue in queues), "message")
        yield WARNING, f"{count} cannot currently leave {queue_names(queues)}.", queue_link(queues)
