"""The behavior of `apply` that depends on a shard's feature level.

A log must always replay to the state that its writer had. A change to what an existing command does
therefore takes effect at a feature level, and the former behavior stays for as long as stored data
must open. State machines read these flags from `Context.rules`, and never compare levels.

Each flag needs a recorded log; see `tests/upgrade/record_rules.py`.
"""

from typing import Final


class Rules:
    """The rules at one feature level. Each comment describes what happens below its level."""

    def __init__(self, level: int) -> None:
        # The limits of the task history apply to all virtual hosts together.
        self.limits_names_per_vhost: Final = level >= 14
        self.limits_workers_per_vhost: Final = level >= 14
        self.limits_deploys_per_vhost: Final = level >= 14
        # Removed tasks are always finalized from the smallest group first.
        self.finalizes_oldest_removals: Final = level >= 14
        # A task that fails after it was revoked is also finalized as revoked.
        self.failure_ends_revocation: Final = level >= 14
        # A full result store rejects new results.
        self.evicts_results: Final = level >= 18
        # A revoked task that exceeds the delivery limit is dropped without a final state.
        self.finalizes_revoked_at_limit: Final = level >= 31

        # The operations of a lost session and the tokens of lapsed locks are forgotten.
        self.remembers_lost_sessions: Final = level >= 32
        self.remembers_lapsed_locks: Final = level >= 32

        # `ResultPut.after` and `ResultPut.fence_key` are ignored.
        self.orders_result_writes: Final = level >= 36
        self.fences_results: Final = level >= 36
        # The history does not record up to which time its runs were deleted.
        self.records_history_deletions: Final = level >= 36
        # A copy of a unique task does not take the delivery count of its newest call.
        self.counts_newest_call: Final = level >= 36

        # Each queue keeps step IDs as deduplication IDs.
        self.indexes_steps: Final = level >= 37
        # `Revoke` only marks the members of a group.
        self.removes_revoked_members: Final = level >= 37

        # `UNSORTED_MAX` and `WAITING_MAX` limit the removed tasks that are finalized.
        self.keeps_all_removed: Final = level >= 38
        # A duplicate beyond `MERGED_MAX` is confirmed, but never gets a result.
        self.rejects_unmerged_duplicates: Final = level >= 38
        # The outcomes `MARK` and `UNMARK` are rejected.
        self.marks_starts: Final = level >= 38


_FORMATS: Final = {38: 8, 37: 7, 36: 6, 32: 4, 0: 1}


def format_at(level: int) -> int:
    """Return the checkpoint format of a feature level, which is also part of the state hash.

    Until a shard's level rises, the release that wrote its data can thus still open it.
    """
    return next(format for since, format in _FORMATS.items() if level >= since)
