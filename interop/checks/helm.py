"""The Helm chart is valid, and its rendered pods survive routine operations in namespaces (needs root).

The pods run in network namespaces, through restarts, lost volumes and certificate renewals.
"""

import json
import os
import shutil
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path

from interop import install
from interop.certificates import Authority
from interop.engines.postgres import USER, Postgres
from interop.harness import Argument, Context, expect, expect_same, run, wait_until
from interop.kubernetes import cert_manager
from interop.kubernetes.chart import NAMESPACE, RELEASE, Files, Object, by_name, helm, render
from interop.kubernetes.network import HUB_ADDRESS, Network
from interop.kubernetes.pod import CURL, Pod
from interop.millrace import binary

SERVICE = f"{RELEASE}.{NAMESPACE}.svc"
NODES = {node: f"{RELEASE}-{node}.{RELEASE}-nodes.{NAMESPACE}.svc.cluster.local:7070" for node in (1, 2, 3)}
RELOAD_SECONDS = 30
MINIMAL: Object = {
    "image": {"repository": "millrace", "tag": "test"},
    "register": {"url": "postgres://millrace@db/log"},
    "tls": {"secret": "tls"},
}
ONLY_RENDERED: Object = {
    "image": {**MINIMAL["image"], "pullSecrets": ["pull"]},
    "replicas": 5,
    "register": {"url": "etcd://millrace@a:2379,b:2379/log"},
    "tls": {"certManager": True, "extraNames": ["log.example"]},
    "archive": {"location": "s3://log/blue", "region": "north", "credentialsSecret": "s3"},
    "storage": {"className": "local"},
    "tolerations": [{"operator": "Exists"}],
    "serviceAccountName": "archiver",
    "extraArgs": ["--disk-budget=80GB"],
}
# Each wrong setting, and a part of its error.
REFUSED = {
    "image.repository=": "repository",
    "replicas=2": "replicas",
    "replicaCount=3": "replicaCount",
    "memory=100Mi": "memory",
    "register.url=file:///register": "url",
    "register.url=postgres://millrace:secret@db/log": "register.passwordSecret",
    "register.clientSecret=db": "register.caSecret",
    "tls.secret=": "exactly one",
    "tls.certManager=true": "exactly one",
    "tls.extraNames={log.example}": "--extra-name",
    "kafka.usersSecret=users": "kafka.enabled",
    "archive.region=north": "archive.location",
    "archive.location=s3://log/blue": "archive.credentialsSecret",
}


def check(context: Context) -> str:
    for values in (MINIMAL, ONLY_RENDERED):
        render(context.directory, values)
    for setting, error in REFUSED.items():
        output = helm(MINIMAL, "template", RELEASE, "--set", setting, fails=True)
        expect(error in output, f"the error for {setting} lacks {error!r}: {output}")

    expect(os.geteuid() == 0 and shutil.which("ip"), "network namespaces need root and iproute2")
    commits = 0
    for name, prepare in (("cert-manager", with_cert_manager), ("cluster-init", with_cluster_init)):
        with Context(context.subdirectory(name), context.options) as inner:
            release = Release(inner)
            renew = prepare(release)
            start(release)
            replace_pods(release)
            use_gateways(release)
            swap_certificates(release, renew)
            add_kafka_user(release)
            release.verify()
            commits += len(release.committed)
    return f"{len(REFUSED)} wrong settings refused, 2 kinds of secret, {commits} commits read back"


class Release:
    """Three pods, their register, and an admin whose ca.pem, client.pem and client.key are in `admin`."""

    def __init__(self, context: Context) -> None:
        self.directory, self.admin = context.directory, context.subdirectory("admin")
        self.network = Network(context)
        self.secrets: dict[str, Files] = {}
        self.committed: list[str] = []
        self.ca_keys: list[str] = []
        self.values: Object = {**MINIMAL, "memory": "1Gi"}
        self.values |= {"kafka": {"enabled": True}, "api": {"enabled": True}}
        self._start_register(context)
        self.pods = [Pod(context, self.network, node) for node in NODES]

    def apply(self) -> list[Object]:
        objects = render(self.directory, self.values)
        for pod in self.pods:
            pod.apply(objects, self.secrets)
            expect(not set(self.ca_keys) & set(pod.files.values()), "a pod has a CA key")
            expect(pod.files["tls/ca.pem"] != pod.files["tls/client-ca.pem"], "nodes and clients share a CA")
        return objects

    def run(self, *command: Argument, stdin: str = "") -> str:
        return run(*self.network.in_hub, *command, cwd=self.admin, stdin=stdin)

    def cli(self, *arguments: Argument, connect: str = ",".join(NODES.values())) -> str:
        tls = ("--tls-ca=ca.pem", "--tls-cert=client.pem", "--tls-key=client.key")
        return self.run(binary("dev"), *arguments, "--connect", connect, *tls)

    def curl(self, *arguments: Argument) -> str:
        return self.run(
            *CURL, "--cacert", "ca.pem", "--cert", "client.pem", "--key", "client.key", *arguments
        )

    def commit(self) -> None:
        values = [f"order-{len(self.committed) + index}" for index in range(10)]
        self.cli("append", "orders", *values)
        self.committed += values

    def verify(self) -> None:
        lines = self.cli("pull", "orders", "-o", "json").splitlines()
        expect_same("orders", (json.loads(line)["value"] for line in lines), self.committed)

    def roll(self) -> None:
        """Stricter than the controller, whose first probe is delayed."""
        for pod in reversed(self.pods):
            pod.delete()
            self.commit()
            pod.start()
            pod.wait_for("readinessProbe")
        self.network.publish(SERVICE, self.pods[0].address)

    def _start_register(self, context: Context) -> None:
        authority = Authority(context.subdirectory("register"))
        postgres = Postgres(context, ["listen_addresses=*"], authority.issue("db"), self.network.in_hub)
        with (postgres.directory / "data/pg_hba.conf").open("a") as rules:
            rules.write("hostssl all all samenet scram-sha-256\n")
        postgres.sql("SELECT pg_reload_conf()")
        self.network.publish("db", HUB_ADDRESS)
        files = (postgres.password_file, authority.certificate, *authority.issue(USER))
        keys = ("password", "ca.crt", "tls.crt", "tls.key")
        self.secrets["db"] = dict(zip(keys, map(Path.read_text, files), strict=True))
        url = f"postgres://{USER}@db:{postgres.port}/postgres"
        self.values["register"] = {"url": url, "passwordSecret": "db", "caSecret": "db", "clientSecret": "db"}


def with_cert_manager(release: Release) -> Callable[[], None]:
    """Creates the Secrets, and returns a function that renews them."""
    release.values["tls"] = {"certManager": True}
    objects, secrets = render(release.directory, release.values), release.secrets

    def issue() -> None:
        secrets.update(cert_manager.issue(release.directory, objects))

    issue()
    release.ca_keys = [secrets[f"{RELEASE}-ca-{name}"]["tls.key"] for name in ("nodes", "clients")]
    (release.admin / "ca.pem").write_text(secrets[f"{RELEASE}-nodes"]["ca.crt"])
    (release.admin / "client.pem").write_text(secrets[f"{RELEASE}-client-admin"]["tls.crt"])
    (release.admin / "client.key").write_text(secrets[f"{RELEASE}-client-admin"]["tls.key"])
    return issue


def with_cluster_init(release: Release) -> Callable[[], None]:
    """Like `with_cert_manager`. The Secret has the CA keys too, as after a careless --from-file."""
    directory = release.directory / RELEASE
    run(
        *(binary("dev"), "cluster", "init", "--dir", directory, "--name", f"{NAMESPACE}.{RELEASE}"),
        *("--register", release.values["register"]["url"], "--extra-name", SERVICE, *NODES.values()),
    )
    files = {file.name: file for file in (directory / "tls").iterdir() if file.is_file()}
    files |= {file.parts[-3] + file.suffix: file for file in directory.glob("node-*/tls/node.*")}

    def store() -> None:
        release.secrets["tls"] = {key: file.read_text() for key, file in files.items()}

    def renew() -> None:
        for address in NODES.values():
            run(binary("dev"), "certificate", "node", address, "--dir", directory, "--renew")
        store()

    store()
    release.ca_keys = [files[name].read_text() for name in ("ca.key", "client-ca.key")]
    release.admin = directory / "clients/admin"
    return renew


def start(release: Release) -> None:
    services = by_name(release.apply(), "Service")
    first, *others = release.pods
    owner = first.owner
    expect_same("ordinals", (owner["ordinals"]["start"] + n for n in range(owner["replicas"])), NODES)
    first.start()
    expect(first.passes("livenessProbe"), "a pod that waits for its peers would be restarted")
    expect(not first.passes("readinessProbe"), "a pod is ready without its peers")
    expect(owner["podManagementPolicy"] == "Parallel", "the other pods would never start")
    expect(services[owner["serviceName"]]["spec"]["publishNotReadyAddresses"], "pods would have no names")
    for pod in others:
        pod.start()
    for pod in release.pods:
        pod.wait_for("readinessProbe")
    release.cli("stream", "create", "orders")
    release.commit()


def replace_pods(release: Release) -> None:
    release.roll()
    # Each commit needs the previous pod to be a replica again. In the end, no original volume is left.
    for pod in release.pods:
        pod.delete(signal.SIGKILL)
        pod.delete_claim()
        release.commit()
        pod.start()
        pod.wait_for("readinessProbe")
    release.verify()


def use_gateways(release: Release) -> None:
    pod = release.pods[0]
    release.network.publish(SERVICE, pod.address)
    for scheme, port in (("quic", "native-udp"), ("tcp", "native-tcp")):
        release.cli("stream", "list", connect=f"{scheme}://{SERVICE}:{pod.port(port)}")
    body = json.dumps({"appends": [{"stream": "orders", "value": "paid"}]})
    release.curl(f"https://{SERVICE}:{pod.port('api')}/v1/transact", "--json", body)
    release.committed.append("paid")
    produce_with_certificate(release)


def produce_with_certificate(release: Release) -> None:
    produce(release, "ssl", "ssl.certificate.location=client.pem", "ssl.key.location=client.key")


def produce(release: Release, protocol: str, *settings: str) -> None:
    settings += (f"security.protocol={protocol}", "ssl.ca.location=ca.pem", "message.timeout.ms=30000")
    kcat = (*install.kcat(), "-b", f"{SERVICE}:{release.pods[0].port('kafka')}", "-t", "events")
    release.run(*kcat, "-P", *(f"-X{setting}" for setting in settings), stdin="event\n")


def swap_certificates(release: Release, renew: Callable[[], None]) -> None:
    def presents_mounted(pod: Pod) -> bool:
        chain = release.curl(f"https://{pod.host}:{pod.port('https')}/livez", "--write-out", "%{certs}")
        mounted = pod.files.get("tls/node.pem") or pod.files[f"tls/node-{pod.ordinal}.pem"]
        return mounted.strip() in chain

    before = release.pods[0].files
    renew()
    release.apply()
    expect(release.pods[0].files != before, "the renewal changed no file")
    for pod in release.pods:
        wait_until(f"the new certificate on {pod.host}", partial(presents_mounted, pod), 0.5, RELOAD_SECONDS)
    release.commit()


def add_kafka_user(release: Release) -> None:
    file = release.directory / "users"
    run(binary("dev"), "kafka", "user", "add", "shop", "--file", file, stdin="shop-password\n")
    release.secrets["users"] = {"users": file.read_text()}
    release.values["kafka"]["usersSecret"] = "users"
    release.values["policy"] = release.pods[0].files["policy.toml"] + '[principals.shop]\nwrite = ["*"]\n'
    release.apply()
    release.roll()
    produce(release, "sasl_ssl", "sasl.mechanism=PLAIN", "sasl.username=shop", "sasl.password=shop-password")
    produce_with_certificate(release)
