"""A scanner adapter (Harbor's API) around the real trivy, with a database that is converted from OSV records."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import subprocess
import tempfile
import threading
import zipfile
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

CACHE = Path(__file__).parents[2] / "build/security"
MANIFEST_TYPES = ["application/vnd.oci.image.manifest.v1+json", "application/vnd.docker.distribution.manifest.v2+json"]
REPORT_TYPE = "application/vnd.security.vulnerability.report; version=1.1"
BUCKETS = {"PyPI.zip": "pip::osv", "npm.zip": "npm::osv"}

_GO_MODULE = "module trivydb\ngo 1.23\nrequire go.etcd.io/bbolt v1.4.3\n"
# The program reads rows from stdin. Each row has the names of nested buckets, then a key and its value.
_GO_PROGRAM = """package main

import ("encoding/json"; "os"; bolt "go.etcd.io/bbolt")

func check(err error) { if err != nil { panic(err) } }

func main() {
    var rows [][]string
    check(json.NewDecoder(os.Stdin).Decode(&rows))
    db, err := bolt.Open(os.Args[1], 0o644, nil)
    check(err)
    check(db.Update(func(tx *bolt.Tx) error {
        for _, row := range rows {
            bucket, err := tx.CreateBucketIfNotExists([]byte(row[0]))
            check(err)
            for _, name := range row[1 : len(row)-2] {
                bucket, err = bucket.CreateBucketIfNotExists([]byte(name))
                check(err)
            }
            check(bucket.Put([]byte(row[len(row)-2]), []byte(row[len(row)-1])))
        }
        return nil
    }))
    check(db.Close())
}
"""


def trivy_cache(osv: Path) -> Path:
    """Return a cache directory for trivy with a database of the PyPI and npm records. Building it needs Go."""
    inputs = b"".join(each.read_bytes() for each in (Path(__file__), *(osv / name for name in BUCKETS)))
    directory = CACHE / f"trivy-{hashlib.sha256(inputs).hexdigest()[:12]}"
    if not (directory / "db/metadata.json").exists():
        (directory / "db").mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory() as source:
            Path(source, "go.mod").write_text(_GO_MODULE)
            Path(source, "main.go").write_text(_GO_PROGRAM)
            command = ["go", "run", "-mod=mod", ".", str(directory / "db/trivy.db")]
            subprocess.run(command, cwd=source, input=json.dumps(_rows(osv)).encode(), check=True)
        times = {"UpdatedAt": "2026-01-01T00:00:00Z", "NextUpdate": "2100-01-01T00:00:00Z"}
        (directory / "db/metadata.json").write_text(json.dumps({"Version": 2, **times}))
    return directory


def _rows(osv: Path) -> list[list[str]]:
    ranges: dict[tuple[str, str, str], dict[str, list[str]]] = {}
    details = {}
    for file, bucket in BUCKETS.items():
        with zipfile.ZipFile(osv / file) as archive:
            records = [json.loads(archive.read(name)) for name in archive.namelist()]
        for record in (each for each in records if not each.get("withdrawn")):
            for name in [each for each in record.get("aliases") or () if each.startswith("CVE-")] or [record["id"]]:
                severity = record.get("database_specific", {}).get("severity", "UNKNOWN").replace("MODERATE", "MEDIUM")
                details[name] = {"Title": record.get("summary") or record.get("details", ""), "Severity": severity}
                for affected in record["affected"]:
                    key = (bucket, affected["package"]["name"].lower(), name)
                    _add_ranges(ranges.setdefault(key, {"VulnerableVersions": [], "PatchedVersions": []}), affected)
    rows = [[*key, json.dumps(value)] for key, value in ranges.items() if value["VulnerableVersions"]]
    return rows + [["vulnerability", name, json.dumps(value)] for name, value in details.items()]


def _add_ranges(advisory: dict[str, list[str]], affected: dict[str, Any]) -> None:
    vulnerable = advisory["VulnerableVersions"]
    for event in (event for each in affected.get("ranges", ()) if each["type"] != "GIT" for event in each["events"]):
        if "introduced" in event:
            vulnerable.append(f">={event['introduced']}")
        elif "fixed" in event:
            vulnerable[-1] += f", <{event['fixed']}"
            advisory["PatchedVersions"].append(event["fixed"])
        elif "last_affected" in event:
            vulnerable[-1] += f", <={event['last_affected']}"


def _scan(trivy: Path, cache: Path, request: dict[str, Any]) -> tuple[int, object]:
    """Run trivy, and return the status and the body of the response to the request for the report."""
    registry, artifact = request["registry"], request["artifact"]
    login = base64.b64decode(registry.get("authorization", "").removeprefix("Basic ")).decode()
    user, _, password = login.partition(":")
    image = f"{registry['url'].partition('://')[2]}/{artifact['repository']}@{artifact['digest']}"
    options = "--quiet --format=json --scanners=vuln --image-src=remote --cache-backend=memory --offline-scan"
    options += " --skip-db-update --skip-java-db-update --skip-version-check --disable-telemetry"
    environment = {"PATH": os.environ["PATH"], "HOME": str(cache), "TRIVY_CACHE_DIR": str(cache)}
    environment |= {"TRIVY_USERNAME": user, "TRIVY_PASSWORD": password} if login else {}
    result = subprocess.run([trivy, "image", *options.split(), image], env=environment, capture_output=True, text=True)
    if result.returncode:
        return 500, {"error": {"message": result.stderr.strip().splitlines()[-1]}}
    names = {"id": "VulnerabilityID", "package": "PkgName", "version": "InstalledVersion"}
    names |= {"fix_version": "FixedVersion", "description": "Title"}
    found = [item for each in json.loads(result.stdout).get("Results", ()) for item in each.get("Vulnerabilities", ())]
    items = [
        {key: each.get(name) for key, name in names.items()} | {"severity": each["Severity"].title()} for each in found
    ]
    return 200, {"artifact": artifact, "vulnerabilities": items}


@contextmanager
def running_trivy_adapter(trivy: Path, osv: Path, authorization: str = "") -> Iterator[str]:
    """Yield the URL of an adapter on the loopback interface that requires the given Authorization header."""
    cache, scans = trivy_cache(osv), list[Future[tuple[int, object]]]()
    version = subprocess.run([trivy, "--version"], capture_output=True, text=True, check=True).stdout.split()[1]

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path == "/api/v1/metadata":
                capability = {"consumes_mime_types": MANIFEST_TYPES, "produces_mime_types": [REPORT_TYPE]}
                self.reply(200, {"scanner": {"name": "Trivy", "version": version}, "capabilities": [capability]})
            else:
                scan = scans[int(self.path.removeprefix("/api/v1/scan/").removesuffix("/report"))]
                self.reply(*(scan.result() if scan.done() else (302, None)))

        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            scans.append(executor.submit(_scan, trivy, cache, request))
            self.reply(202, {"id": str(len(scans) - 1)})

        def reply(self, status: int, body: object) -> None:
            is_allowed = self.headers.get("Authorization", "") == authorization
            self.send_response(status if is_allowed else 401)
            if status == 302:
                self.send_header("Location", self.path)
                self.send_header("Refresh-After", "1")
            self.end_headers()
            self.wfile.write(json.dumps(body if is_allowed else None).encode())

    with ThreadPoolExecutor(1) as executor, HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
