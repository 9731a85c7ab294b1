"""The version of this distribution.

0.2.0                          a release
0.2.0.dev1278+gfee275f9        a development build: the commit count and the last commit
0.2.0.dev0+gfee275f9           the same commit, run from a checkout or built without Git history
"""

from pathlib import Path

NUMBER = "0.6.0.dev"
"""The version number, with the suffix `.dev` between releases."""

BUILT = ""  # setup.py substitutes the full version in built distributions
_ARCHIVED = "$Format:%H$"  # `git archive` substitutes the commit hash


def _commit(root: Path) -> str:
    """Return the hash of the commit checked out at `root`, or "" if it is unknown."""
    if not _ARCHIVED.startswith("$"):
        return _ARCHIVED
    try:
        git = root / ".git"
        if git.is_file():  # a linked worktree
            git = root / git.read_text().removeprefix("gitdir:").strip()
        head = (git / "HEAD").read_text().strip()
        if not head.startswith("ref: "):
            return head
        branch, shared = head.removeprefix("ref: "), git / "commondir"
        if shared.exists():
            git /= shared.read_text().strip()
        if (git / branch).exists():
            return (git / branch).read_text().strip()
        packed = (git / "packed-refs").read_text().splitlines()
        return next((line.split()[0] for line in packed if line.endswith(f" {branch}")), "")
    except OSError:
        return ""


def _version() -> str:
    if not NUMBER.endswith(".dev"):
        return NUMBER
    commit = _commit(Path(__file__).resolve().parent.parent)
    return f"{NUMBER}0+g{commit[:8]}" if commit else f"{NUMBER}0"


__version__ = BUILT or _version()
