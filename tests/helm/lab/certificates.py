"""A certificate authority, made with openssl."""

from dataclasses import dataclass
from pathlib import Path

from .processes import run

NEW_CERTIFICATE = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256".split()


@dataclass
class KeyPair:
    """The files of a certificate and of its key."""

    certificate: Path
    key: Path


class Authority:
    """Keeps its own files, and those that it issues, in a new folder."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder = folder
        self.own = self.create("ca", ["keyUsage=critical,keyCertSign"])

    def issue(self, name: str, alternative_names: list[str]) -> KeyPair:
        """Issues a certificate for a server and a client, with names such as DNS:a or IP:::1."""
        extensions = [
            "basicConstraints=critical,CA:FALSE",
            "extendedKeyUsage=serverAuth,clientAuth",
            f"subjectAltName={','.join(alternative_names)}",
        ]
        return self.create(name, extensions, "-CA", self.own.certificate, "-CAkey", self.own.key)

    def create(self, name: str, extensions: list[str], *signer: str | Path) -> KeyPair:
        pair = KeyPair(self.folder / f"{name}.crt", self.folder / f"{name}.key")
        options = [word for extension in extensions for word in ("-addext", extension)]
        files: list[str | Path] = ["-out", pair.certificate, "-keyout", pair.key]
        run(*NEW_CERTIFICATE, "-subj", f"/CN={name}", *options, *signer, *files)
        return pair
