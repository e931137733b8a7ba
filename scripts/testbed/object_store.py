"""A real S3 server on loopback: SeaweedFS from conda-forge, installed into a cache folder once.

Its clients get an endpoint and credentials of their own, so that none looks for a real cloud.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

import botocore.config
import botocore.exceptions
import botocore.session
import filelock

from elastic_train.orchestrator.addresses import ReservedPort
from scripts.testbed.kubernetes_programs import CACHE, ClusterFailed, NoCluster, run

BUCKET = "training"
OPEN_BUCKET = "open"
"""Once a test has created it, it takes requests without a signature, as gcsfs makes them."""

_PACKAGE = "seaweedfs=4.18"
_SERVICES = ("master", "volume", "filer", "s3")
_INSTALL_S = 900.0
_START_S = 120.0


def install() -> Path:
    """Return the server's program, and install it if that was not done before.

    Raises:
        NoCluster: micromamba is missing.
        ClusterFailed: it fails.
    """
    folder = CACHE / _PACKAGE.replace("=", "-")
    CACHE.mkdir(parents=True, exist_ok=True)
    with filelock.FileLock(f"{folder}.lock"):
        if not (folder / "ready").exists():
            if not shutil.which("micromamba"):
                raise NoCluster("the S3 testbed needs micromamba: install that, or add it to PATH")
            shutil.rmtree(folder, ignore_errors=True)
            downloads = folder / "downloads"
            private = {"MAMBA_ROOT_PREFIX": str(downloads), "CONDA_PKGS_DIRS": str(downloads / "conda")}
            create = ("create", "--yes", "--quiet", "--prefix", folder / "conda", "--override-channels")
            run("micromamba", *create, "--channel", "conda-forge", _PACKAGE, environment=private, timeout_s=_INSTALL_S)
            shutil.rmtree(downloads)
            (folder / "ready").touch()
    return folder / "conda" / "bin" / "weed"


class ObjectStore:
    """The server, with the bucket ``BUCKET``. It keeps its objects and its ports until ``close``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None
        names = [f"{service}.port{kind}" for service in _SERVICES for kind in ("", ".grpc")]
        # A released port may go to any outgoing connection, also to one of the starting server.
        self.ports = {name: ReservedPort("127.0.0.1", 0) for name in names}
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.ports['s3.port'].number}",
            "AWS_ACCESS_KEY_ID": f"TEST{secrets.token_hex(8).upper()}",
            "AWS_SECRET_ACCESS_KEY": secrets.token_hex(20),
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "no_proxy": "127.0.0.1",
        }
        """All that a client needs."""
        self.client: Any = botocore.session.Session().create_client(
            "s3",
            "us-east-1",
            endpoint_url=self.environment["AWS_ENDPOINT_URL"],
            aws_access_key_id=self.environment["AWS_ACCESS_KEY_ID"],
            aws_secret_access_key=self.environment["AWS_SECRET_ACCESS_KEY"],
            config=botocore.config.Config(retries={"total_max_attempts": 1}, proxies={}, read_timeout=10),
        )
        """botocore's, to look at the bucket without the product's code."""

    def up(self) -> None:
        """Start the server, and return once it stores objects.

        Raises:
            NoCluster, ClusterFailed: as ``install``, or the server does not start.
        """
        keys = {"accessKey": "AWS_ACCESS_KEY_ID", "secretKey": "AWS_SECRET_ACCESS_KEY"}
        credentials = {name: self.environment[variable] for name, variable in keys.items()}
        identity = {"name": "test", "credentials": [credentials], "actions": ["Admin", "Read", "Write", "List"]}
        anonymous = {"name": "anonymous", "actions": [f"{act}:{OPEN_BUCKET}" for act in ("Read", "Write", "List")]}
        (self._folder / "data").mkdir(parents=True, exist_ok=True)
        (self._folder / "s3.json").write_text(json.dumps({"identities": [identity, anonymous]}), encoding="utf-8")
        command = [
            *(install(), "server", "-dir=data", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
            *("-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-s3.iam=false"),
            *("-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock", "-master.electionTimeout=1s"),
            *("-volume.max=100", "-master.volumeSizeLimitMB=1024", "-volume.minFreeSpace=100MiB"),
            *(f"-{name}={port.number}" for name, port in self.ports.items()),
        ]
        log = self._folder / "server.log"
        with log.open("ab") as output:
            self._process = subprocess.Popen(command, cwd=self._folder, stdout=output, stderr=output)
        deadline = time.monotonic() + _START_S
        while not self._stores():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.down()
                raise ClusterFailed(f"the S3 server has not started: {log.read_text(errors='replace')[-2000:]}")
            time.sleep(0.2)

    def down(self) -> None:
        """Kill the server."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def close(self) -> None:
        """Kill the server, and release its ports."""
        self.down()
        for service in _SERVICES:
            # The server has no flag for the paths of these.
            Path(f"/tmp/seaweedfs-{service}-grpc-{self.ports[f'{service}.port.grpc'].number}.sock").unlink(True)
        for port in self.ports.values():
            port.close()

    def keys(self, prefix: str) -> list[str]:
        """Return the names of the objects below a prefix, without it."""
        pages = self.client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=f"{prefix}/")
        return sorted(entry["Key"].removeprefix(f"{prefix}/") for page in pages for entry in page.get("Contents", ()))

    def uploads(self, prefix: str) -> list[str]:
        """Return the names of the unfinished multipart uploads below a prefix."""
        listing = self.client.list_multipart_uploads(Bucket=BUCKET, Prefix=f"{prefix}/")
        return [entry["Key"] for entry in listing.get("Uploads", ())]

    def _stores(self) -> bool:
        try:
            with contextlib.suppress(
                self.client.exceptions.BucketAlreadyExists, self.client.exceptions.BucketAlreadyOwnedByYou
            ):
                self.client.create_bucket(Bucket=BUCKET)
            # A new server takes one object, and then no other until it is 15 s old.
            for _ in range(2):
                self.client.put_object(Bucket=BUCKET, Key="ready", Body=bytes(1 << 16))
        except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError):
            return False
        return True
