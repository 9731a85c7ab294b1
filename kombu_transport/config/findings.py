"""The result of applying a rule to a setting, and how such results are grouped and logged."""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from difflib import get_close_matches
from typing import Final, NamedTuple

from broker.errors import ConfigError
from broker.text.formatting import excerpt, printable
from kombu_transport.config.rules import Level, Rule

logger = logging.getLogger(__name__)

SUBJECTS_SHOWN_MAX: Final = 10
SUBJECT_CHARS_MAX: Final = 200
_TYPO_SIMILARITY: Final = 0.85


class Finding(NamedTuple):
    level: Level
    rule: Rule
    advice: str
    subjects: tuple[str, ...]
    """The names of the settings. They exclude the values, which can be secret."""

    def summarize_subjects(self) -> str:
        shown = self.subjects[:SUBJECTS_SHOWN_MAX]
        more = len(self.subjects) - len(shown)
        return ", ".join(shown) + (f" and {more} more" if more else "")


_logged: set[Finding] = set()


def report(rule: Rule, subject: str, **placeholders: str) -> Finding:
    advice = printable(rule.value.advice.replace("`", "").format(**placeholders))
    return Finding(rule.value.level, rule, advice, (excerpt(subject, SUBJECT_CHARS_MAX),))


def closest_name(name: object, known: Collection[str]) -> str | None:
    """Return the known name of which `name` is probably a misspelling."""
    typed = str(name)[:SUBJECT_CHARS_MAX].lower().replace("-", "_")
    names = {each.replace("-", "_"): each for each in known}
    matches = get_close_matches(typed, names, 1, _TYPO_SIMILARITY)
    return names[matches[0]] if matches else None


def report_unknown(subject: str, name: object, known: Collection[str]) -> Finding:
    if meant := closest_name(name, known):
        return report(Rule.MISSPELLED, subject, NAME=meant)
    return report(Rule.UNKNOWN, subject, NAMES=", ".join(sorted(known)))


def report_invalid(subject: str, parse: Callable[..., object], *args: object) -> Iterator[Finding]:
    """Yield a finding if `parse(*args)` raises `ConfigError`."""
    try:
        parse(*args)
    except ConfigError as error:
        yield report(Rule.INVALID, subject, REASON=str(error))


def merge_findings(findings: Iterable[Finding]) -> list[Finding]:
    """Combine the findings that have the same advice, and put the most serious first."""
    subjects: dict[Finding, list[str]] = {}
    for each in sorted(dict.fromkeys(findings), key=lambda each: -each.level):
        subjects.setdefault(each._replace(subjects=()), []).extend(each.subjects)
    return [each._replace(subjects=tuple(names)) for each, names in subjects.items()]


def log_findings(findings: Iterable[Finding], *, repeat: bool = False) -> None:
    """Log all findings but ordinary notes, each only once per process unless `repeat` is set."""
    shown = (each for each in findings if each.level > Level.NOTE or each.rule.value.is_logged)
    new = [each for each in shown if repeat or each not in _logged]
    _logged.update(new)
    for each in merge_findings(new):
        logger.log(max(each.level, Level.WARNING), "%s: %s", each.summarize_subjects(), each.advice)


def enforce_findings(findings: Iterable[Finding], *, repeat: bool = False) -> None:
    """Raise `ConfigError` for the fatal findings, after passing the others to `log_findings`."""
    found = list(findings)
    log_findings((each for each in found if not each.rule.value.is_fatal), repeat=repeat)
    if fatal := merge_findings(each for each in found if each.rule.value.is_fatal):
        raise ConfigError(" ".join(f"{each.summarize_subjects()}: {each.advice}" for each in fatal))
