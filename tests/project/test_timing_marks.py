"""Checks that tests with an upper bound on elapsed time have the `timing` mark.

Only explicit bounds are detected. A test that relies on a short lease or timeout must be marked
manually.
"""

import ast
import re
from itertools import pairwise

import pytest

from tests.support.cluster import ROOT

HANG_GUARD_S = 10
"""A bound of at least this many seconds only detects a hang, and needs no mark."""
ELAPSED = re.compile(r"\(?time\.(monotonic|perf_counter|process_time|time)\(\) - \w+")
SERIAL_MARK = re.compile(r"mark\.(timing|long|browser)\b")


def unmarked_tests(source: str) -> list[str]:
    """Return the unmarked tests that assert a short upper bound on elapsed time."""
    if not ELAPSED.search(source):
        return []
    module = ast.parse(source)
    constants = _assignments(module.body)
    if "pytestmark" in constants and SERIAL_MARK.search(ast.unparse(constants["pytestmark"])):
        return []
    return [
        test.name
        for test in module.body
        if isinstance(test, ast.FunctionDef)
        and test.name.startswith("test_")
        and not any(SERIAL_MARK.search(ast.unparse(each)) for each in test.decorator_list)
        and any(_seconds(bound, constants) < HANG_GUARD_S for bound in _upper_bounds(test))
    ]


def _assignments(nodes) -> dict[str, ast.expr]:
    return {
        ast.unparse(node.targets[0]): node.value for node in nodes if isinstance(node, ast.Assign)
    }


def _upper_bounds(test: ast.FunctionDef):
    variables = _assignments(ast.walk(test))
    assertions = (node.test for node in ast.walk(test) if isinstance(node, ast.Assert))
    for node in (node for assertion in assertions for node in ast.walk(assertion)):
        if isinstance(node, ast.Compare):
            operands = pairwise([node.left, *node.comparators])
            for operator, (left, right) in zip(node.ops, operands, strict=True):
                if isinstance(operator, ast.Gt | ast.GtE):
                    left, right = right, left
                if ELAPSED.match(ast.unparse(variables.get(ast.unparse(left), left))):
                    yield right


def _seconds(bound: ast.expr, constants: dict[str, ast.expr]) -> float:
    """Evaluate a bound made of numbers and the module's constants; 0 if it is anything else."""
    match bound:
        case ast.Constant(value=int() | float() as value):
            return value
        case ast.Name(id=name) if name in constants:
            return _seconds(constants[name], constants)
        case ast.BinOp(left, ast.Add(), right):
            return _seconds(left, constants) + _seconds(right, constants)
        case ast.BinOp(left, ast.Div(), ast.Constant(value=divisor)):
            return _seconds(left, constants) / divisor
    return 0


@pytest.mark.slow
def test_every_timed_test_is_marked() -> None:
    unmarked = [
        f"{file.relative_to(ROOT)}::{name}"
        for file in sorted(ROOT.glob("tests/**/test_*.py"))
        for name in unmarked_tests(file.read_text())
    ]
    assert unmarked == []


@pytest.mark.parametrize(
    ("body", "is_timed"),
    [
        ("assert time.monotonic() - start < 2", True),
        ("assert 2 > time.monotonic() - start", True),
        ("took = time.process_time() - start; assert 0.5 < took < LIMIT_S / 10", True),
        ("assert time.monotonic() - start < LIMIT_S / 2", False),
        ("assert time.monotonic() - start > 2", False),
        ("assert time.monotonic() < deadline", False),
    ],
)
def test_timing_mark_is_required_only_for_tests_with_short_time_limits(
    body: str, is_timed: bool
) -> None:
    test = f"def test_x():\n    {body}\nLIMIT_S = 30\n"
    assert unmarked_tests(test) == (["test_x"] if is_timed else [])
    assert unmarked_tests(f"@pytest.mark.timing\n{test}") == []
