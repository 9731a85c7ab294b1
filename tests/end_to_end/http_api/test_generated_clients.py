"""Tests that clients generated from a node's OpenAPI description compile and work.

The generators are installed with pip and npm. The programs that use the generated clients are in
`generated/`.
"""

import os
import shutil
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.commands import run

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
]

CALLS = Path(__file__).with_name("generated")
PYTHON = (
    "openapi-spec-validator>=0.7,<1",
    "openapi-python-client>=0.29,<0.30",
    "openapi-generator-cli>=7.26,<8",
    "mypy>=1.15,<3",
)
NODE = ("typescript@5", "@types/node@20")
COMPILER = "--strict --target es2022 --lib es2022,dom --types node --module nodenext --rootDir ."


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster(tmp_path_factory.mktemp("node"), nodes=1) as cluster:
        cluster.wait_settled()
        yield cluster.nodes[0].http_url


@pytest.fixture(scope="module")
def tools(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the Python tools and return the directory of their executables."""
    folder = tmp_path_factory.mktemp("tools")
    run(sys.executable, "-m", "venv", folder, cwd=folder)
    run(folder / "bin" / "pip", "install", "--quiet", *PYTHON, cwd=folder)
    return folder / "bin"


@pytest.fixture
def description(url: str, tmp_path: Path) -> Path:
    """Download the node's OpenAPI description and return the file's path."""
    path = tmp_path / "openapi.json"
    with urllib.request.urlopen(f"{url}/openapi.json") as answer:
        path.write_bytes(answer.read())
    return path


def test_openapi_description_passes_validator(tools: Path, description: Path) -> None:
    run(tools / "openapi-spec-validator", description, cwd=description.parent)


def test_generated_python_client_type_checks_and_works(
    tools: Path, description: Path, url: str
) -> None:
    client = description.parent / "client"
    path = f"PATH={tools}:{os.environ['PATH']}"  # the generator calls ruff
    make = ("env", path, "openapi-python-client", "generate", "--fail-on-warning")
    run(*make, "--path", description, "--output-path", client, cwd=description.parent)
    shutil.copy(CALLS / "calls.py", client)
    strict = ("--strict", "--no-warn-redundant-casts")  # the generator casts every list in a union
    run(tools / "mypy", *strict, "calls.py", "raft_mq_client", cwd=client)
    assert run(tools / "python", "calls.py", url, cwd=client) == "good\n"


@pytest.mark.skipif(not (shutil.which("java") and shutil.which("npm")), reason="needs Java and npm")
def test_generated_typescript_client_compiles_and_works(
    tools: Path, description: Path, url: str
) -> None:
    folder = description.parent / "typescript"
    make = (tools / "openapi-generator-cli", "generate", "-g", "typescript-fetch", "-o")
    options = ("-i", description, "--additional-properties=importFileExtension=.js")
    run(*make, folder / "client", *options, cwd=description.parent)
    shutil.copy(CALLS / "calls.ts", folder)
    (folder / "package.json").write_text('{"type": "module"}')
    run("npm", "install", "--silent", *NODE, cwd=folder)
    run("node_modules/.bin/tsc", *COMPILER.split(), "--outDir", "out", "calls.ts", cwd=folder)
    assert run("node", "out/calls.js", url, cwd=folder) == "good\n"
