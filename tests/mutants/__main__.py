"""Run the mutation tests: `python -m tests.mutants [NAME or PART ...] [--jobs 2]`.

Prints one row per mutant with the check that detected it and the number of seeds needed. The exit
code is 1 if a mutant survives. `--list` only prints each mutant's name, judge and description.
"""

import argparse
import multiprocessing
import sys
import textwrap
import time
from dataclasses import replace

from tests.mutants.catalogue import MUTANTS
from tests.mutants.judges import GROUP, RAFT
from tests.mutants.mutant import Mutant, MutantResult, hunt
from tests.simulation.slices import SLICES

HEAD = "| mutant | judge | caught by | seeds | seconds |\n|---|---|---|---|---|"


def main() -> int:
    """Run the selected mutants and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", help="mutants or modules to run (default: all)")
    parser.add_argument("--jobs", type=int, default=1, help="number of parallel processes")
    parser.add_argument("--seeds", type=int, default=0, help="maximum number of seeds per mutant")
    parser.add_argument(
        "--raft", action="store_true", help="test Raft group mutants with the Raft simulation"
    )
    parser.add_argument(
        "--slice",
        action="store_true",
        help="run only seed-based mutants, starting with the seeds that the tests use",
    )
    parser.add_argument("--list", action="store_true", help="list the mutants without running them")
    arguments = parser.parse_args()
    if arguments.raft:
        for mutant in list(MUTANTS.values()):
            if mutant.judge is GROUP:
                MUTANTS[mutant.name] = replace(mutant, judge=RAFT, seeds=RAFT.seeds)
    names = [
        mutant.name
        for mutant in MUTANTS.values()
        if _wanted(mutant, arguments.names) and (not arguments.slice or mutant.judge.name in SLICES)
    ]
    if not names:
        parser.error(f"no mutant matches {arguments.names}")
    if arguments.list:
        for mutant in map(MUTANTS.__getitem__, names):
            print(f"{mutant.name} ({mutant.part}, {mutant.judge.name})")
            print(textwrap.indent(textwrap.fill(mutant.text, 92), "    "))
        return 0
    start, sentences = time.perf_counter(), []
    print(HEAD, flush=True)
    work = [(name, arguments.seeds, arguments.slice) for name in names]
    with multiprocessing.get_context("fork").Pool(arguments.jobs, maxtasksperchild=1) as pool:
        for sentence in pool.imap(_hunt, work, chunksize=1):
            sentences.append(sentence)
            print(_row(sentence), flush=True)
    survivors = [sentence.name for sentence in sentences if not sentence.checker]
    print(
        f"\n{len(sentences)} mutants, {len(sentences) - len(survivors)} caught, in "
        f"{time.perf_counter() - start:.0f} s. Survivors: {', '.join(survivors) or 'none'}"
    )
    missing = [each for each in sentences if each.checker and arguments.slice and _is_new(each)]
    for each in missing:
        judge = MUTANTS[each.name].judge.name
        print(f"add seed {each.seed} to the slice of {judge}: it is needed to detect {each.name}")
    return 1 if survivors or missing else 0


def _is_new(sentence: MutantResult) -> bool:
    return sentence.seed not in SLICES[MUTANTS[sentence.name].judge.name]


def _wanted(mutant: Mutant, names: list[str]) -> bool:
    return not names or mutant.name in names or mutant.part in names


def _hunt(work: tuple[str, int, bool]) -> MutantResult:
    name, seeds, with_slice = work
    mutant = MUTANTS[name]
    likely = SLICES[mutant.judge.name] if with_slice else ()
    return hunt(mutant, seeds=seeds, likely=likely)


def _row(sentence: MutantResult) -> str:
    mutant = MUTANTS[sentence.name]
    caught = sentence.checker or f"SURVIVED {sentence.text[:300]}"
    cells = (mutant.name, mutant.judge.name, caught, sentence.tried, f"{sentence.seconds:.1f}")
    return f"| {' | '.join(map(str, cells))} |"


if __name__ == "__main__":
    sys.exit(main())
