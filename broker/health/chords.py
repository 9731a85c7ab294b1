"""The health check for chords whose body has not been sent although all parts have finished."""

from urllib.parse import quote, urlencode

from broker.health.rules import WARNING, CheckInput, CheckResults, rule
from broker.text.formatting import age_text, count_text, excerpt


@rule(
    "operations/runbook.md#a-chord-is-stalled",
    "Start a worker for the queue in `raftmq task show ID`, or check the one that has the claim.",
    "RaftMQChordStalled",
    "max by (job) (raftmq_stalled_chords)",
    "> 0",
    "All parts of a chord have finished, but no worker has sent its body or failed it.",
    lasts="1m",
)
def _check_stalled_chords(seen: CheckInput) -> CheckResults:
    # After a leader change, several nodes can report the same shard.
    by_shard = {each.shard: each for signs in seen.signs.values() for each in signs.stalled_chords}
    if not by_shard:
        return
    oldest = max(by_shard.values(), key=lambda each: each.age_ms)
    name, link = f"a chord in shard {oldest.shard}", "/workflows"
    if oldest.id:
        name = f"chord {oldest.id}"
        name += "" if oldest.vhost == "/" else f" in virtual host '{excerpt(oldest.vhost)}'"
        link = f"/tasks/{quote(oldest.id, safe='')}/story?{urlencode({'vhost': oldest.vhost})}"
    state = "no worker has claimed it"
    if oldest.claimed_by:
        state = f"session {oldest.claimed_by}, which has claimed it, has not finished it"
    text = f"All parts of {name} finished {age_text(oldest.age_ms / 1000)} ago, but {state}."
    if others := sum(each.count for each in by_shard.values()) - 1:
        bound = "" if all(each.is_exact for each in by_shard.values()) else "At least "
        text += f" {bound}{count_text(others, 'more chord')} stalled later."
    yield WARNING, text, link
