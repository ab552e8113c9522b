"""Open recipes and sites in the YAML language server, which editors use, with the comment of a copied file.

    npm install --prefix /tmp/yls yaml-language-server
    python -m tools.compare.editor /tmp/yls/node_modules/.bin/yaml-language-server

Every shipped file must have no error, and every misspelt key one. Completion and hover must know the options
of an entry and of a block. The server's catalogue of public schemas is turned off, so no network is needed.
The keys that a switch sets are left out, since only the loader can check them.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import yaml
from tools.lib.program import ROOT, Row, new_parser, new_row, report
from tools.lib.reference.typos import SHIPPED, misspell

from tokenmill.cli.editing.schemas import with_schema_line
from tokenmill.config.yaml_values import load_yaml

SETTINGS = {"yaml": {"schemaStore": {"enable": False}, "validate": True, "hover": True, "completion": True}}
WITH_TYPOS = ("configs/recipes/quickstart.yaml", "slurm/example_pyxis.yaml")
JOB = "name: a\njobs:\n  a:\n    entry: tokenmill."
TRAINING = JOB + "training.trainer.run\n    config:\n      "
BLOCK = JOB + "data.pipeline.run\n    config:\n      blocks:\n        - kind: "
QUESTIONS = (
    ("completion", JOB + "tr|", "tokenmill.training.trainer.run"),
    ("completion", TRAINING + "schedule:\n        pe|", "peak_learning_rate"),
    ("completion", BLOCK + "go|", "gopher_quality"),
    ("completion", BLOCK + "regex\n          min|", "min_matches"),
    ("completion", BLOCK + "regex\n          drop: |", "not_found"),
    ("hover", BLOCK + "regex\n          min_ma|tches: 2", "needed to count as found"),
)
"""A request, a text with a bar at the cursor, and a part of the right answer."""


class LanguageClient:
    """Speaks the Language Server Protocol over the pipes of a process."""

    def __init__(self, process: Any) -> None:
        self._process = process
        self._num_sent = 0
        self.ask("initialize", {"processId": None, "capabilities": {"workspace": {"configuration": True}}})
        self._send(method="initialized", params={})

    def ask(self, method: str, params: dict[str, Any]) -> Any:
        """Return the result of a request."""
        number = self._num_sent
        self._send(id=number, method=method, params=params)
        return self._wait(lambda message: message.get("id") == number and "method" not in message)["result"]

    def open(self, text: str, schema: str) -> tuple[str, list[str]]:
        """Open a text that names a schema; return its address and its errors."""
        uri = f"file:///{self._num_sent}.yaml"
        document = {"uri": uri, "languageId": "yaml", "version": 1, "text": with_schema_line(text, schema)}
        self._send(method="textDocument/didOpen", params={"textDocument": document})
        answer = self._wait(lambda message: "diagnostics" in str(message) and message["params"]["uri"] == uri)
        return uri, [each["message"] for each in answer["params"]["diagnostics"]]

    def _send(self, **message: Any) -> None:
        body = json.dumps({"jsonrpc": "2.0", **message}).encode()
        self._process.stdin.write(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))
        self._process.stdin.flush()
        self._num_sent += 1

    def _wait(self, is_wanted: Callable[[Any], bool]) -> Any:
        while header := self._process.stdout.readline():
            self._process.stdout.readline()
            message = json.loads(self._process.stdout.read(int(header.split()[1])))
            if is_wanted(message):
                return message
            if "id" in message:
                items = message.get("params", {}).get("items", ())
                self._send(id=message["id"], result=[SETTINGS.get(item["section"], {}) for item in items])
        sys.exit("the language server has ended")


def count(work: str, passed: dict[str, bool]) -> Row:
    """Return the row of checks that must all pass."""
    failed = [name for name, is_right in passed.items() if not is_right]
    return new_row(work, len(passed) - len(failed), f"of {len(passed)}", ok=not failed, failed=failed)


def measure(client: LanguageClient) -> Iterator[Row]:
    """Yield a row each for the shipped files, the typos and the questions."""
    errors = {file: client.open((ROOT / file).read_text("utf-8"), name)[1] for file, name in SHIPPED.items()}
    yield count("shipped files pass", {f"{file}: {found}": not found for file, found in errors.items()})
    typos = {
        key: bool(client.open(yaml.safe_dump(values), SHIPPED[file])[1])
        for file in WITH_TYPOS
        for key, values in misspell(load_yaml(str(ROOT / file)).mapping)
    }
    yield count("misspelt keys fail", typos)
    answers = {}
    for method, text, expected in QUESTIONS:
        uri, _ = client.open(text.replace("|", ""), "recipe")
        lines = text.partition("|")[0].split("\n")
        place = {"textDocument": {"uri": uri}, "position": {"line": len(lines), "character": len(lines[-1])}}
        answers[expected] = expected in json.dumps(client.ask(f"textDocument/{method}", place))
    yield count("completions and hovers are right", answers)


def main() -> int:
    """Start the server, and report."""
    parser = new_parser(__doc__)
    parser.add_argument("server", help="the program yaml-language-server")
    command = [parser.parse_args().server, "--stdio"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        return report("editor", list(measure(LanguageClient(process))), table=True)


if __name__ == "__main__":
    sys.exit(main())
