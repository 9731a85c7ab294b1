"""Tests that errors in hand-edited JSON files give the line and the fix."""

import json

import pytest

from broker.system.json_errors import json_fault


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ('{"a": [\n  1,\n]}', "line 2: remove the trailing comma"),
        ('{"a": 1,\n\n}', "line 1: remove the trailing comma"),
        ('{"a": 1\n\n "b": 2}', "line 1: missing comma at the end of the line"),
        ('{"a": 1,\n  // the rest\n "b": 2}', "line 2: JSON does not allow comments"),
        ('# mine\n{"a": 1}', "line 1: JSON does not allow comments"),
        ('{"a": 1}\n/* b */', "line 2: JSON does not allow comments"),
        ("{\n“a”: 1}", "line 2: keys and strings must use straight double quotes"),
        ("{\n'a': 1}", "line 2: keys and strings must use straight double quotes"),
        ('{"a": {"b": 1}\n', "line 1: unexpected end of file"),
        ('{"a":\n nothing}', "line 2: invalid JSON"),
    ],
)
def test_json_error_gives_line_and_fix(text: str, told: str) -> None:
    with pytest.raises(json.JSONDecodeError) as caught:
        json.loads(text)
    assert json_fault(caught.value).startswith(told)
