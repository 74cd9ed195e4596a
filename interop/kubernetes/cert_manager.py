"""Issues Certificate objects with openssl."""

from pathlib import Path

from interop.harness import run
from interop.kubernetes.chart import Files, Object, by_name

USAGES = {"server auth": "serverAuth", "client auth": "clientAuth"}


def issue(directory: Path, objects: list[Object]) -> dict[str, Files]:
    """Returns the Secrets. A further call with the same directory renews all but the CAs."""
    specs = [each["spec"] for each in by_name(objects, "Certificate").values()]
    secrets = {}
    for spec in sorted(specs, key=lambda spec: not spec.get("isCA")):
        name, is_ca = spec["secretName"], spec.get("isCA", False)
        issuer = by_name(objects, "Issuer")[spec["issuerRef"]["name"]]["spec"]
        ca = name if "selfSigned" in issuer else issuer["ca"]["secretName"]
        extensions = {
            "basicConstraints": [f"critical,CA:{str(is_ca).upper()}"],
            "subjectAltName": [f"DNS:{host}" for host in spec.get("dnsNames", [])],
            "extendedKeyUsage": [USAGES[usage] for usage in spec.get("usages", []) if usage in USAGES],
        }
        if not (is_ca and (directory / f"{name}.pem").exists()):
            run(
                *("openssl", "req", "-config", "/dev/null", "-x509", "-noenc"),
                *("-subj", f"/CN={spec['commonName']}", "-days", int(spec["duration"].rstrip("h")) // 24),
                *("-newkey", "ec", "-pkeyopt", f"ec_paramgen_curve:P-{spec['privateKey']['size']}"),
                *("-out", f"{name}.pem", "-keyout", f"{name}.key"),
                *(f"-addext={key}={','.join(values)}" for key, values in extensions.items() if values),
                *(() if ca == name else ("-CA", f"{ca}.pem", "-CAkey", f"{ca}.key")),
                cwd=directory,
            )
        files = {"tls.crt": f"{name}.pem", "tls.key": f"{name}.key", "ca.crt": f"{ca}.pem"}
        secrets[name] = {key: (directory / file).read_text() for key, file in files.items()}
    return secrets
