"""Publishes a node's metrics to CloudWatch. On the leader, it also applies and reports on the backup schedule.

The arguments are the AWS region and the SSM parameter with the settings.
If this script fails, the alarms fire for lack of data.
"""

import json
import shutil
import subprocess
import sys
import time
from typing import Any

SCHEDULE = "terraform"


def run(*command: str, stdin: str = "", check: bool = True) -> Any:
    """Run a command, and return its decoded JSON output, or None if it has none."""
    result = subprocess.run(command, input=stdin, stdout=subprocess.PIPE, text=True, timeout=60, check=check)
    return json.loads(result.stdout or "null")


def aws(region: str, *arguments: str) -> Any:
    """Run the AWS CLI."""
    return run("aws", *arguments, f"--region={region}", "--output=json")


def publish(region: str, cluster: str, values: dict[str, float]) -> None:
    """Publish one value of each metric."""
    dimensions = [{"Name": "Cluster", "Value": cluster}]
    data = [{"MetricName": name, "Dimensions": dimensions, "Value": value} for name, value in values.items()]
    aws(region, "cloudwatch", "put-metric-data", "--namespace=Meridian", f"--metric-data={json.dumps(data)}")


def apply_schedule(region: str, cluster: str, spec: dict[str, Any]) -> None:
    """Apply the schedule if it is missing or differs. Each change starts a backup."""
    current = run("meridian", "get", "BackupSchedule", SCHEDULE, "--json", check=False) or {}
    if spec.items() <= current.get("spec", {}).items():
        return

    secret = aws(region, "secretsmanager", "get-secret-value", f"--secret-id={cluster}/backup-passphrase")
    spec = spec | {"passphrase": secret["SecretString"]}
    document = {"kind": "BackupSchedule", "name": SCHEDULE, "owner": "terraform", "spec": spec}
    run("meridian", "apply", "--filename=-", "--json", stdin=json.dumps(document))


def backup_metrics() -> dict[str, float]:
    """Return the result of the last backup, and the time since the last one that succeeded."""
    schedules = run("meridian", "backup", "list", "--json")["schedules"]
    (status,) = (schedule for schedule in schedules if schedule["name"] == SCHEDULE)
    age_seconds = time.time() - status["last_success_ms"] / 1000
    return {"BackupFailed": int(bool(status["error"])), "BackupAgeSeconds": round(age_seconds)}


def main(region: str, parameter: str) -> None:
    """Do what the settings ask for."""
    settings = json.loads(aws(region, "ssm", "get-parameter", f"--name={parameter}")["Parameter"]["Value"])
    if not settings["has_alarms"]:
        return

    cluster = settings["cluster"]
    status = run("meridian", "status", "--json", check=False) or {}
    disk = shutil.disk_usage("/var/lib/meridian")
    has_quorum = status.get("has_quorum", False)
    publish(region, cluster, {"HasQuorum": int(has_quorum), "DiskFreePercent": 100 * disk.free // disk.total})

    leaders = [member["member"] for member in status.get("members", ()) if member["role"] == "leader"]
    backups = settings["backups"]
    if backups and has_quorum and status["reported_by"] in leaders:
        apply_schedule(region, cluster, backups["spec"])
        publish(backups["aws_region"], cluster, backup_metrics())


if __name__ == "__main__":
    main(*sys.argv[1:])
