"""A throwaway certificate authority."""

from pathlib import Path

from interop.harness import HOST, Argument, run


class Authority:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.certificate, self.key = self._create("ca", ["basicConstraints=critical,CA:TRUE"])

    def issue(self, name: str, days: int = 30) -> tuple[Path, Path]:
        """A certificate and key (PEM) for a client or a server on loopback."""
        extensions = [
            f"subjectAltName=DNS:{name},DNS:millrace,DNS:localhost,IP:{HOST}",
            "extendedKeyUsage=serverAuth,clientAuth",
        ]
        return self._create(name, extensions, "-days", days, "-CA", self.certificate, "-CAkey", self.key)

    def _create(self, name: str, extensions: list[str], *options: Argument) -> tuple[Path, Path]:
        certificate, key = self.directory / f"{name}.pem", self.directory / f"{name}.key"
        run(
            *("openssl", "req", "-config", "/dev/null", "-x509", "-noenc", "-subj", f"/CN={name}"),
            *("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-out", certificate, "-keyout", key),
            *(f"-addext={extension}" for extension in extensions),
            *options,
        )
        return certificate, key
