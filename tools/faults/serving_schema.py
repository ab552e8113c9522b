"""Send the server requests that Schemathesis generates from its own OpenAPI schema, valid and invalid ones.

    pip install schemathesis
    python -m tools.faults.serving_schema

The model is small and random. No request may get status 500, every response must keep to the schema, and an
ordinary request must be answered afterwards. Schemathesis keeps its files in a temporary folder.
"""

import os
import subprocess
import sys

import httpx
from tools.lib import injection
from tools.lib.program import new_row, report, work_folder
from tools.lib.served_app import served_app

from tests.support.small_service import make_service
from tokenmill.serving.app import make_app

CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"


def main() -> int:
    """Run Schemathesis, print a table and one JSON object."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--examples", type=int, default=100, help="random requests per route")
    parser.add_argument("--phases", default="coverage,fuzzing", help="of Schemathesis")
    parser.add_argument("--seed", type=int, default=0)
    options, service = parser.parse_args(), make_service()
    with served_app(make_app(service)) as url, work_folder() as folder:
        command = [sys.executable, "-m", "schemathesis.cli", "run", f"{url}/openapi.json", "--checks", CHECKS]
        command += ["--max-examples", str(options.examples), "--seed", str(options.seed)]
        command += ["--phases", options.phases, "--suppress-health-check", "all"]
        if not injection.is_on():
            command += ["--include-path", "/health"]  # it takes no input
        code = subprocess.run(
            command, cwd=folder, env={**os.environ, "no_proxy": "*"}, check=False
        ).returncode
        num_generated = service.num_requests
        after = httpx.post(f"{url}/v1/completions", json={"prompt": "the"}, trust_env=False)
    rows = [
        new_row("Schemathesis", code, "exit code", at_most=0),
        new_row("generated", num_generated, "sequences", at_least=options.examples),
        new_row("the next request", after.status_code, "status", ok=after.status_code == 200),
    ]
    return report("faults_serving_schema", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
