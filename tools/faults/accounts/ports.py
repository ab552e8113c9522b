"""The ports that the first account's processes hold, as the second account finds them."""

import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from tools.faults.accounts.lab import HOME, MODEL, SCRATCH, SERVE_JOB, Findings, Lab
from tools.lib.cluster import read_or_empty
from tools.lib.hosts import ClusterError
from tools.lib.listeners import list_listeners

_BY_EXPOSURE = ("closed", "key", "open")
_MODELS = "/v1/models"
_TRAINER = {
    "preset": "test",
    "seq_len": 32,
    "batch_size": 4,
    "microbatch_size": 2,
    "num_steps": 12,
    "log_every_steps": 1,
}


class Port(NamedTuple):
    """A listening socket."""

    host: str
    ip: str
    number: int


def find_ports(lab: Lab) -> set[Port]:
    """Return the ports of all processes of the first account, except those of SLURM's own srun."""
    return {
        Port(host, ip, number)
        for pid, host in lab.processes().items()
        if read_or_empty(Path(f"/proc/{pid}/comm")) != "srun\n"
        for ip, number in list_listeners(pid)
    }


def reach(
    lab: Lab, ports: Iterable[Port], route: str = "", cards: tuple[str, str] = ("eth0", "ib0")
) -> list[str]:
    """Return the most that any port allows: on its node, and from another host over each network."""
    results = [["closed"] * 3]
    for port in ports:
        own = "127.0.0.1" if port.ip in ("0.0.0.0", "::") else port.ip  # noqa: S104 - nothing is bound here
        ways = [
            (port.host, own),
            *(("login2", lab.hosts.cluster.address_of(port.host, card)) for card in cards),
        ]
        results.append([lab.probe(host, "connect", ip, str(port.number), route) for host, ip in ways])
    return [max(column, key=_BY_EXPOSURE.index) for column in zip(*results, strict=True)]


def _try_run(lab: Lab, recipe: str, run: str, **site: Any) -> tuple[list[str], list[str]]:
    """Return the reach of a run's rendezvous and of all its other ports; the run must then complete."""
    folder = lab.hosts.outside(run)
    cards = ("ib0", "eth0") if site.get("network_interface") == "ib0" else ("eth0", "ib0")
    lab.write(f"{HOME}/site.yaml", json.dumps({"poll_seconds": 0.5, **site}))
    script = f"tokenmill run {recipe} --run-dir {run} --executor slurm --site {HOME}/site.yaml"
    with lab.running(script, lambda: any(folder.glob("jobs/*/waiting"))) as driver:
        [job] = folder.glob("jobs/work-*")
        published = [json.loads(path.read_text()) for path in job.glob("exchange/*/rendezvous*.json")]
        addresses = {(each["host"], each.get("port")) for each in published}
        ports = find_ports(lab)
        stores = {port for port in ports if (port.host, port.number) in addresses}
        result = reach(lab, stores, cards=cards), reach(lab, ports - stores, cards=cards)
        (job / "continue").touch()
        if driver.wait(300):
            raise ClusterError(f"{run} failed after its ports were tried:\n{lab.log.read_text()}")
    return result


def _try_jobs(lab: Lab) -> Findings:
    array = lab.write_recipe("array", "entries.wait")
    gang = lab.write_recipe("gang", "entries.train", layout="gang", config=_TRAINER, resources={"tasks": 2})
    spread = {"ntasks-per-node": "1"}
    _, of_array = _try_run(lab, array, f"{SCRATCH}/array")
    one = _try_run(lab, gang, f"{SCRATCH}/one-node", flags={"ntasks-per-node": "2"})
    two = _try_run(lab, gang, "/srv/nfs/two-nodes", flags=spread)
    named = _try_run(lab, gang, f"{SCRATCH}/named", flags=spread, network_interface="ib0")
    if named != two:
        raise ClusterError(f"the ports of a gang are {two}, but with network_interface they are {named}")
    return {
        "the driver, and tasks of a job array": of_array,
        "a gang on one node: rendezvous": one[0],
        "a gang on one node: gloo": one[1],
        "a gang across nodes: rendezvous": two[0],
        "a gang across nodes: gloo": two[1],
    }


def _try_server(lab: Lab, script: str, route: str = _MODELS) -> tuple[list[str], list[str]]:
    """Return the reach of the port whose URL a command prints, and of all its other ports."""

    def printed() -> list[str]:
        return re.findall(r"http://[\w.]+:(\d+)", lab.log.read_text())

    with lab.running(script, lambda: bool(printed())):
        ports = find_ports(lab)
        http = {port for port in ports if str(port.number) in printed()}
        return reach(lab, http, route), reach(lab, ports - http)


def _try_batch_server(lab: Lab) -> list[str]:
    rows = (json.dumps({"text": f"row {number}"}) + "\n" for number in range(3000))  # they outlast the probes
    lab.write(f"{HOME}/rows.jsonl", "".join(rows))
    config = {
        "endpoint": {"base_url": "http://127.0.0.1:{port}/v1", "model": "model", "num_connections": 1},
        "server": {"command": f"tokenmill serve {MODEL} --port {{port}} --api-key-file {{key_file}}"},
        "max_new_tokens": 32,
    }
    entry = "tokenmill.inference.batch.job.run"
    recipe = lab.write_recipe("batch", entry, config=config, inputs={"documents": "tokens"})
    script = f"tokenmill run {recipe} --run-dir {SCRATCH}/batch --set inputs.tokens={HOME}/rows.jsonl"
    with lab.running(script, lambda: bool(find_ports(lab))):
        return reach(lab, find_ports(lab), _MODELS)


def try_ports(lab: Lab) -> Findings:
    """Return what the second account reaches of each job and server."""
    serve = f"tokenmill serve {MODEL} --port 0"
    plain, of_ranks = _try_server(lab, f"{serve} --tp 2")
    found = {"`serve`": plain, "the ranks of `--tp`: gloo": of_ranks}
    for name, script, route in (
        ("`serve --api-key-file`", f"{serve} --api-key-file {HOME}/key", _MODELS),
        ("`serve --executor slurm`", f"{SERVE_JOB} --run-dir {SCRATCH}/served", _MODELS),
        ("`ui`", f"tokenmill ui {SCRATCH} --port 0", "/"),
    ):
        found[name], others = _try_server(lab, script, route)
        if set(others) != {"closed"}:
            found[f"further ports of {name}"] = others
    found["`server.command` of a batch job, with its key"] = _try_batch_server(lab)
    return found | _try_jobs(lab)
