"""Installs peers under target/interop on first use."""

import hashlib
import re
import shutil
import sys
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from zipfile import ZipFile

from interop.harness import INSTALL_SECONDS, SOURCE, TARGET, Argument, Failure, run

KCAT_VERSION = "1.7.1"
KUBERNETES_VALIDATE_VERSION = "1.37.0"
SCHEMATHESIS_VERSION = "4.32.5"
COPY_JARS = (
    *("mvn", "-q", "-B", f"-Dmaven.repo.local={TARGET}/maven", "-DoutputDirectory=jars"),
    "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies",
)
slowly = partial(run, seconds=INSTALL_SECONDS)


@cache
def kafka_jars() -> Path:
    return build("java", *COPY_JARS) / "jars"


def kafka_schemas() -> Path:
    """A directory with the protocol's JSON schemas in common/message."""
    (jar,) = kafka_jars().glob("kafka-clients-*.jar")

    def unpack(directory: Path) -> None:
        with ZipFile(jar) as files:
            files.extractall(directory, [name for name in files.namelist() if name.endswith(".json")])

    return once("schemas", jar.stem, unpack)


def maven_jars(name: str, *artifacts: str) -> Path:
    """A directory with the artifacts, each given as GROUP:NAME:VERSION, and their dependencies."""
    coordinates = "<groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>".format
    dependencies = "".join(f"<dependency>{coordinates(*a.split(':'))}</dependency>" for a in artifacts)
    pom = (
        f"<project><modelVersion>4.0.0</modelVersion>{coordinates('millrace', name, 0)}"
        f"<dependencies>{dependencies}</dependencies></project>"
    )

    def download(directory: Path) -> None:
        (directory / "pom.xml").write_text(pom)
        slowly(*COPY_JARS, cwd=directory)

    return once(name, hashlib.sha256(pom.encode()).hexdigest(), download) / "jars"


@cache
def franz_go() -> list[Argument]:
    caches = (f"GOMODCACHE={TARGET}/go-modules", f"GOCACHE={TARGET}/go-cache")
    return [build("go", "env", *caches, "go", "build", "-modcacherw", "-buildvcs=false") / "client"]


@cache
def kafkajs() -> list[Argument]:
    return ["node", build("node", "npm", "install", "--ignore-scripts", "--no-audit") / "client.js"]


@cache
def kcat() -> list[Argument]:
    """The host's kcat, or else Debian's, unpacked with the libraries that the host lacks."""
    if shutil.which("kcat"):
        return ["kcat"]
    return unpacked_program(once("kcat", KCAT_VERSION, partial(unpack_debian, "kcat", KCAT_VERSION)), "kcat")


@cache
def redis_server() -> list[Argument]:
    """The host's redis-server, or else Debian's. Installing the package would start a service."""
    name = "redis-server"
    if shutil.which(name):
        return [name]
    return unpacked_program(once("redis", "debian", partial(unpack_debian, name, "")), name)


@cache
def prometheus_program(name: str) -> str | Path:
    """The host's prometheus or promtool, or else Debian's. Installing the package would start a service."""
    if found := shutil.which(name):
        return found
    return once("prometheus", "debian", partial(unpack_debian, "prometheus", "")) / "usr/bin" / name


@cache
def nginx() -> list[Argument]:
    """The host's nginx, or else Debian's. Installing the package would start a service."""
    if found := shutil.which("nginx") or shutil.which("/usr/sbin/nginx"):
        return [found]
    return unpacked_program(once("nginx", "debian", partial(unpack_debian, "nginx", "")), "nginx", "sbin")


@cache
def schemathesis() -> Path:
    return python_program("schemathesis", SCHEMATHESIS_VERSION)


@cache
def kubernetes_validate() -> Path:
    return python_program("kubernetes-validate", KUBERNETES_VALIDATE_VERSION)


@cache
def grpcurl() -> str | Path:
    return conda_program("grpcurl", "grpcurl")


@cache
def helm() -> str | Path:
    return conda_program("helm", "kubernetes-helm")


@cache
def chromedriver() -> str:
    if found := shutil.which("chromedriver"):
        return found
    raise Failure("chromedriver is not on PATH: install the packages chromium and chromium-driver")


def python_program(name: str, version: str) -> Path:
    """In its own environment, so that the quick checks do not install it."""

    def download(directory: Path) -> None:
        slowly(sys.executable, "-m", "venv", directory)
        slowly(directory / "bin/pip", "install", "--no-compile", f"{name}=={version}")

    return once(name, version, download) / "bin" / name


def conda_program(name: str, package: str) -> str | Path:
    """The host's program, or else conda-forge's."""
    if found := shutil.which(name):
        return found
    if not shutil.which("micromamba"):
        raise Failure(f"{name} is not on PATH: install it, or micromamba")

    def download(directory: Path) -> None:
        slowly("micromamba", "create", "-qy", "-p", directory / "env", "-c", "conda-forge", package)

    return once(name, "conda-forge", download) / "env/bin" / name


def unpack_debian(name: str, version: str, directory: Path) -> None:
    """Unpacks a package and those of its dependencies that the host lacks."""
    if not run("apt-cache", "policy", f"^{name}$"):
        raise Failure(f"apt does not know the package {name}: run apt-get update")
    wanted = f"{name}={version}*" if version else name
    plan = run("apt-get", "install", "--simulate", "--no-install-recommends", wanted)
    slowly("apt-get", "download", *re.findall(r"^Inst (\S+)", plan, re.MULTILINE), cwd=directory)
    for package in directory.glob("*.deb"):
        run("dpkg-deb", "--extract", package, directory)


def unpacked_program(directory: Path, name: str, parent: str = "bin") -> list[Argument]:
    libraries = ":".join({str(library.parent) for library in directory.rglob("lib*.so.*")})
    return ["env", f"LD_LIBRARY_PATH={libraries}", directory / "usr" / parent / name]


def build(name: str, *command: Argument) -> Path:
    """Runs the command in a copy of interop/NAME, unless it has already run on the same files."""
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in sorted((SOURCE / name).iterdir())))

    def copy_and_run(directory: Path) -> None:
        shutil.copytree(SOURCE / name, directory, dirs_exist_ok=True)
        slowly(*command, cwd=directory)

    return once(name, digest.hexdigest(), copy_and_run)


def once(name: str, version: str, install: Callable[[Path], None]) -> Path:
    directory = TARGET / name
    stamp = directory / f".installed-{version}"
    if not stamp.exists():
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        install(directory)
        stamp.touch()
    return directory
