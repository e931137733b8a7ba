"""A run's authority, and how a real worker gets its certificate from it."""

import asyncio
import os
import socket
import ssl
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from elastic_train.config import OrchestratorConfig, PeerCkptConfig, RunConfig, SchedulerConfig
from elastic_train.net.tls import Tls, TlsProblem, host_tls
from elastic_train.orchestrator import certificates
from elastic_train.orchestrator.certificates import Authority, HostKey, adopt, authority_of
from elastic_train.orchestrator.scheduler.controller_link import AUTHORITY_VARIABLE, TOKEN_VARIABLE, as_word
from elastic_train.orchestrator.scheduler.worker_link import WorkerRendezvous
from tests.support.waiting import wait_until

HOST = "127.0.0.1"
TIMEOUT_S = 60.0


@pytest.fixture(autouse=True)
def own_environment(monkeypatch):
    for name in ("ELASTIC_TRAIN_TLS", "HYPERACTOR_TLS_CERT", "HYPERACTOR_TLS_KEY", "HYPERACTOR_TLS_CA"):
        monkeypatch.setenv(name, "")


def issued(authority, address=HOST):
    key = HostKey()
    return key.files(authority.sign(key.public, address), authority.certificate)


def site_files(folder, names):
    """A site's authority and certificate, made by OpenSSL."""
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "1"]
    host = ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
    host += ["-addext", f"subjectAltName={names}"] if names else []
    for name, more in (("ca", []), ("host", host)):
        words = [*new, "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.pem", *more]
        subprocess.run(words, cwd=folder, check=True, capture_output=True)
    return Tls(folder / "host.pem", folder / "host.key", folder / "ca.pem")


@pytest.mark.parametrize(
    ("kind", "tls", "expected"),
    [("ssh", True, True), ("slurm", False, False), ("local", True, False), ("process", True, False)],
)
def test_only_runs_on_several_hosts_have_an_authority(kind, tls, expected):
    config = RunConfig(orchestrator=OrchestratorConfig(tls=tls), scheduler=SchedulerConfig(kind=kind))
    assert (authority_of(config) is not None) == expected


def test_a_certificate_holds_in_its_own_run_alone():
    ours, theirs = issued(Authority()), issued(Authority())
    ours.check()
    with pytest.raises(TlsProblem):
        Tls(theirs.certificate, theirs.key, ours.authority).check()


def test_a_key_is_in_memory_and_for_its_owner():
    key = issued(Authority()).key
    assert os.readlink(key).startswith("/memfd:")
    assert stat.S_IMODE(key.stat().st_mode) == 0o400


@pytest.mark.parametrize(("names", "dialled"), [(f"IP:{HOST}", HOST), ("DNS:*.cluster.test", "node1.cluster.test")])
def test_a_sites_certificate_serves_the_host_that_it_names(tmp_path, monkeypatch, names, dialled):
    monkeypatch.setattr(socket, "gethostname", lambda: "node1.cluster.test")
    monkeypatch.setattr(certificates, "address_of", {"node1.cluster.test": HOST}.__getitem__)
    site, authority = site_files(tmp_path, names), Authority()

    assert adopt(issued(authority), HOST, site) == (dialled, "")

    assert os.environ["HYPERACTOR_TLS_CERT"] == str(site.certificate) == str(host_tls().certificate)
    host_tls().check()
    # Another host may have needed the run's authority.
    other = issued(authority)
    Tls(other.certificate, other.key, host_tls().authority).check()


@pytest.mark.parametrize("names", ["", "IP:127.0.0.2"])
def test_the_runs_authority_steps_in_for_a_certificate_without_the_hosts_name(tmp_path, names):
    own = issued(Authority())

    name, note = adopt(own, HOST, site_files(tmp_path, names))

    assert (name, host_tls().certificate) == (HOST, own.certificate)
    assert f"host.pem is no host certificate that names {HOST}" in note


async def worker_of(rendezvous, trusted, *flags):
    variables = {TOKEN_VARIABLE: rendezvous.token, AUTHORITY_VARIABLE: as_word(trusted.certificate)}
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "elastic_train.orchestrator.scheduler.host_worker"),
        *("--call", f"{HOST}:{rendezvous.port}", "--job", "job", "--tls", *flags),
        env=os.environ | variables,
        stderr=subprocess.PIPE,
    )


def shown_certificate(port, tls):
    """The certificate that Monarch's worker shows, checked by authority and address."""
    context = tls.client_context()
    context.check_hostname = True

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    wait_until(is_listening, within_s=TIMEOUT_S)
    with context.wrap_socket(socket.create_connection((HOST, port), TIMEOUT_S), server_hostname=HOST) as connection:
        return ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True))


@pytest.mark.parametrize("has_site", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_worker_of_a_job_gets_its_certificate_and_serves_with_it(tmp_path, has_site):
    authority, site = Authority(), site_files(tmp_path, f"IP:{HOST}") if has_site else None
    adopt(issued(authority), HOST, site)

    async def scene():
        rendezvous = WorkerRendezvous(authority)
        await rendezvous.open(HOST, 0)
        job = rendezvous.expect("job", 1)
        process = await worker_of(rendezvous, authority, *(["--site_tls", *site.paths] if site else []))
        try:
            (worker,) = await asyncio.wait_for(job.complete(), TIMEOUT_S)
            shown = await asyncio.to_thread(shown_certificate, await worker.link.wait_for_port(), host_tls())
            assert await worker.link.end()
            assert await process.wait() == 0
            return shown
        finally:
            rendezvous.close()
            if process.returncode is None:
                process.kill()
            await process.communicate()

    assert (asyncio.run(scene()) == Path(host_tls().certificate).read_text()) == has_site


def test_a_worker_gives_its_token_to_no_other_controller():
    impostor = Authority()
    adopt(issued(impostor), HOST, None)

    async def scene():
        rendezvous = WorkerRendezvous(impostor)
        await rendezvous.open(HOST, 0)
        job = rendezvous.expect("job", 1)
        process = await worker_of(rendezvous, Authority())
        _, errors = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
        rendezvous.close()
        return process.returncode, errors.decode(), job.workers

    code, errors, workers = asyncio.run(scene())
    assert (code, workers) == (1, [])
    assert "is not this run's controller" in errors


@pytest.mark.parametrize(
    ("kind", "tls", "transport", "named"),
    [
        ("ssh", True, "tcp", ""),
        ("local", False, "process_group", ""),
        ("ssh", False, "tcp", "orchestrator.tls"),
        ("ssh", True, "process_group", "peer_ckpt.transport"),
    ],
)
def test_traffic_between_hosts_without_tls_is_noted(kind, tls, transport, named):
    config = RunConfig(
        orchestrator=OrchestratorConfig(tls=tls),
        scheduler=SchedulerConfig(kind=kind),
        peer_ckpt=PeerCkptConfig(transport=transport),
    )
    assert certificates.tls_note(config).partition(" ")[0] == named
