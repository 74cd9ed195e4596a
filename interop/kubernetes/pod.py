"""Runs a pod of a rendered StatefulSet, with the host's /usr in place of the image."""

import os
import re
import shlex
import shutil
import signal
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from interop.harness import DIE_WITH_PARENT, Argument, Context, Failure, Server, expect, run
from interop.kubernetes.chart import NAMESPACE, RELEASE, Files, Object, by_name
from interop.kubernetes.network import Network, inside
from interop.millrace import binary

CURL = ("curl", "--silent", "--show-error", "--fail-with-body", "--noproxy", "*")


class Pod:
    def __init__(self, context: Context, network: Network, ordinal: int) -> None:
        self.context, self.network, self.ordinal = context, network, ordinal
        self.directory = context.subdirectory(f"pod-{ordinal}")
        self.sandbox = context.enter_context(ExitStack())

    def apply(self, objects: list[Object], secrets: dict[str, Files]) -> None:
        """Files change at once, and the rest at the next start."""
        self.owner = by_name(objects, "StatefulSet")[RELEASE]["spec"]
        self.spec = self.owner["template"]["spec"]
        (self.container,) = self.spec["containers"]
        self.host = f"{RELEASE}-{self.ordinal}.{self.owner['serviceName']}.{NAMESPACE}.svc.cluster.local"
        maps = {name: each["data"] for name, each in by_name(objects, "ConfigMap").items()}
        (volume,) = (volume for volume in self.spec["volumes"] if "emptyDir" not in volume)
        self.files: Files = {}
        for source in volume["projected"]["sources"]:
            ((kind, reference),) = source.items()
            data = {"secret": secrets, "configMap": maps}[kind][reference["name"]]
            self.files |= {item["path"]: data[item["key"]] for item in reference.get("items", [])} or data
        self._project(self._volume(volume["name"]), volume["projected"]["defaultMode"])

    def start(self) -> None:
        """As a new pod, with a new address."""
        namespace, self.address = self.network.attach(self.sandbox)
        variables = {entry["name"]: self._variable(entry) for entry in self.container["env"]}
        words = self.container["command"] + self.container["args"]
        security, root = self.spec["securityContext"], self.directory / "root"
        self.server = Server(
            self.context,
            self.directory / f"node-{self.ordinal}.log",
            *(*inside(namespace), "sh", "-ec", f'{self._mount_script(root)}\nexec "$@"', "sh"),
            *("chroot", root, *DIE_WITH_PARENT, "--no-new-privs", "--bounding-set=-all"),
            *("--reuid", security["runAsUser"], "--regid", security["runAsGroup"]),
            *("--groups", security["fsGroup"], "env", "-i", "PATH=/image"),
            *(f"{name}={value}" for name, value in variables.items()),
            *(re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], word) for word in words),
        )
        self.wait_for("startupProbe")
        # On Kubernetes too, a process can start before its name resolves.
        self.network.publish(self.host, self.address)

    def delete(self, number: int = signal.SIGTERM) -> None:
        started = time.monotonic()
        self.server.kill(number)
        seconds, code = time.monotonic() - started, self.server.process.returncode
        expect(seconds < self.spec["terminationGracePeriodSeconds"], f"the shutdown took {seconds:.0f} s")
        expect(code == 0 or number == signal.SIGKILL, f"{self.host} exited with {code}")
        self.network.publish(self.host, "")
        self.sandbox.close()

    def delete_claim(self) -> None:
        (claim,) = self.owner["volumeClaimTemplates"]
        shutil.rmtree(self.directory / claim["metadata"]["name"])

    def passes(self, probe: str) -> bool:
        """Like the kubelet: by address, without verification or a client certificate."""
        get, seconds = self.container[probe]["httpGet"], self.container[probe]["timeoutSeconds"]
        url = f"{get['scheme']}://{self.address}:{self.port(get['port'])}{get['path']}"
        try:
            run(*self.network.in_hub, *CURL, "--insecure", "--max-time", seconds, url)
        except Failure:
            return False
        return True

    def wait_for(self, probe: str) -> None:
        self.server.wait_until(probe, lambda: self.passes(probe))

    def port(self, name: str) -> int:
        return next(int(port["containerPort"]) for port in self.container["ports"] if port["name"] == name)

    def _variable(self, entry: Object) -> str:
        match entry.get("valueFrom"):
            case {"fieldRef": {"fieldPath": "metadata.labels['apps.kubernetes.io/pod-index']"}}:
                return str(self.ordinal)
            case {"resourceFieldRef": {"resource": "limits.memory"}}:
                return str(int(self.container["resources"]["limits"]["memory"].removesuffix("Gi")) << 30)
        return str(entry["value"])

    def _volume(self, name: str) -> Path:
        volume = self.directory / name
        volume.mkdir(exist_ok=True)
        os.chown(volume, 0, self.spec["securityContext"]["fsGroup"])
        volume.chmod(0o2775)
        return volume

    def _project(self, volume: Path, mode: int) -> None:
        """Like the kubelet: writes a new directory, renames a symlink over ..data, and deletes the old."""
        previous = list(volume.glob("..version*"))
        version = Path(tempfile.mkdtemp(prefix="..version", dir=volume))
        version.chmod(0o2755)
        for path, text in self.files.items():
            (version / path).parent.mkdir(exist_ok=True)
            (version / path).write_text(text)
            (version / path).chmod(mode)
        (volume / "..data_tmp").symlink_to(version.name)
        (volume / "..data_tmp").rename(volume / "..data")
        for entry in version.iterdir():
            if not (volume / entry.name).is_symlink():
                (volume / entry.name).symlink_to(f"..data/{entry.name}")
        for directory in previous:
            shutil.rmtree(directory)

    def _mount_script(self, root: Path) -> str:
        shared = ("/usr", "/lib", "/lib64", "/proc", "/dev/null", "/dev/urandom")
        mounts = [(root, "/", "ro"), *((Path(path), path, "ro") for path in shared if Path(path).exists())]
        mounts += [(Path(binary("dev")), "/image/millrace", "ro"), (self.network.hosts, "/etc/hosts", "ro")]
        for mount in self.container["volumeMounts"]:
            expect("subPath" not in mount, "the kubelet does not update a subPath")
            access = "ro" if mount.get("readOnly") else "rw"
            mounts.append((self._volume(mount["name"]), mount["mountPath"], access))
        commands: list[list[Argument]] = []
        root.mkdir(exist_ok=True)
        for source, path, access in mounts:
            target = root / path.lstrip("/")
            (target if source.is_dir() else target.parent).mkdir(parents=True, exist_ok=True)
            target.touch()
            commands.append(["mount", "-o", f"bind,{access}", source, target])
        return "\n".join(shlex.join(map(str, command)) for command in commands)
