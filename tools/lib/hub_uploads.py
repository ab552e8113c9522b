"""The writing side of the mock Hub: new repositories, Git LFS uploads and commits."""

import base64
import hashlib
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

from tools.lib.web_mock import HubMock, Reply

_ACTION = re.compile(
    r"(?:/api)?/(?:models/)?((?:datasets/)?[^/]+/[^/]+?)(?:/(preupload|commit)/([^/]+)|\.git/info/lfs/objects/batch)"
)
_TREE = re.compile(r"(.+?)/tree/([^/]+)")
_LARGE = (".parquet", ".safetensors", ".gguf")
_LICENCES = ("apache-2.0", "mit", "cc-by-4.0", "odc-by", "other")


class WritableHub(HubMock):
    """A Hub that takes data sets and models from a client with its ``token``.

    Attributes:
        created: repository -> whether it is private.
        commits: the paths that each commit has changed.
        objects: the large files that have arrived, by their SHA-256.
    """

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.created: dict[str, bool] = {}
        self.commits: list[list[str]] = []
        self.objects: dict[str, bytes] = {}

    def files(self, repository: str, branch: str = "main") -> dict[str, bytes]:
        """Return the files of a branch's latest commit."""
        top = self.root / repository / (self.root / repository / quote(branch, safe="")).read_text()
        return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}

    def route(self, target: str, headers: Mapping[str, str]) -> Reply:
        """As ``HubMock``, with the visibility of a repository and the checksums of its large files."""
        reply = super().route(target, headers)
        repository = target.partition("?")[0].removeprefix("/api/").removeprefix("models/")
        if reply.status == 200 and repository in self.created:
            return _json(json.loads(reply.body) | {"private": self.created[repository]})
        tree = _TREE.match(repository)
        if reply.status == 200 and tree and tree[1] in self.created:
            entries = json.loads(reply.body)
            is_branch = (self.root / tree[1] / tree[2]).is_file()
            files = self.files(tree[1], unquote(tree[2])) if is_branch else {}
            for entry in entries:
                if entry["path"] in files and entry["path"].endswith(_LARGE):
                    oid = hashlib.sha256(files[entry["path"]]).hexdigest()
                    entry["lfs"] = {"oid": oid, "size": entry["size"], "pointerSize": 130}
            return Reply(200, reply.headers, json.dumps(entries).encode())
        return reply

    def receive(self, target: str, headers: Mapping[str, str], body: bytes) -> Reply | None:
        """Return the response to an upload; None for other requests."""
        match = _ACTION.fullmatch(target)
        if target.startswith("/lfs/"):
            self.objects[hashlib.sha256(body).hexdigest()] = body
            return _json({})
        if target == "/api/validate-yaml":
            return _validate_card(json.loads(body)["content"])
        if not match and target != "/api/repos/create":
            return None
        if headers.get("authorization") != f"Bearer {self.token}":
            return Reply(401, {"X-Error-Message": "Invalid username or password."})
        if not match:
            return self._create(json.loads(body))
        action = {"preupload": self._choose_modes, "commit": self._commit}.get(match[2], self._offer_uploads)
        return self.fault(target, 0) or action(match[1], unquote(match[3] or ""), body)

    def _create(self, asked: Mapping[str, Any]) -> Reply:
        repository = f"{asked['organization']}/{asked['name']}"
        if asked.get("type") == "dataset":
            repository = f"datasets/{repository}"
        exists = (self.root / repository).exists()
        if not exists:
            self.created[repository] = bool(asked.get("private")) or asked.get("visibility") == "private"
            self.commit(repository, {".gitattributes": b"*.parquet filter=lfs\n"})
        return _json({"url": f"{self.url}/{repository}"}, 409 if exists else 200)

    def _choose_modes(self, repository: str, branch: str, body: bytes) -> Reply:
        files = self.files(repository, branch)
        rows = []
        for path in (file["path"] for file in json.loads(body)["files"]):
            mode = "lfs" if path.endswith(_LARGE) else "regular"
            data = files.get(path, b"")
            blob = hashlib.sha1(b"blob %d\0%s" % (len(data), data), usedforsecurity=False)
            oid = (hashlib.sha256(data) if mode == "lfs" else blob).hexdigest() if path in files else None
            rows.append({"path": path, "uploadMode": mode, "shouldIgnore": False, "oid": oid})
        return _json({"files": rows})

    def _offer_uploads(self, repository: str, branch: str, body: bytes) -> Reply:
        objects = json.loads(body)["objects"]
        for item in objects:
            if item["oid"] not in self.objects:
                item["actions"] = {"upload": {"href": f"{self.url}/lfs/{item['oid']}"}}
        return _json({"transfer": "basic", "objects": objects})

    def _commit(self, repository: str, branch: str, body: bytes) -> Reply:
        files = self.files(repository, branch)
        changes = [json.loads(line) for line in body.splitlines()][1:]
        for kind, value in ((change["key"], change["value"]) for change in changes):
            if kind == "deletedFile":
                del files[value["path"]]
            elif kind == "lfsFile" and value["oid"] not in self.objects:
                return _json({"error": "an LFS pointer pointed to a file that does not exist"}, 400)
            else:
                is_large = kind == "lfsFile"
                files[value["path"]] = (
                    self.objects[value["oid"]] if is_large else base64.b64decode(value["content"])
                )
        self.commits.append([change["value"]["path"] for change in changes])
        commit = self.commit(repository, files, branch=branch)
        return _json({"commitUrl": f"{self.url}/{repository}/commit/{commit}", "commitOid": commit})


def _validate_card(card: str) -> Reply:
    match = re.search(r"^license: (.*)", card, re.MULTILINE)
    if match and match[1] not in _LICENCES:
        return _json({"errors": [{"message": f'"license" must be one of [{", ".join(_LICENCES)}]'}]}, 400)
    return _json({})


def _json(value: object, status: int = 200) -> Reply:
    return Reply(status, {"Content-Type": "application/json"}, json.dumps(value).encode())
