"""Starts a broker with each `toml` block of the manual that is a configuration file.

The broker gets the flags of the first `tailwater serve ... --config` command in the block's section, and runs on the
host h1 of the test's own network. A cluster is reduced to its first voter.
"""

import re
import secrets

import pytest

from system import ROOT
from system.harness import network
from system.harness.foreground import SMALL, Foreground
from system.harness.tools import run

# A block with a table is Cargo's.
BLOCK = re.compile(r"^```toml\n(?!\[)(.*?)^```$", re.M | re.S)
COMMAND = re.compile(r"tailwater serve ([^`\n]*)--config [\w.]+([^`\n]*)")
SECRET_FILES = ["cluster.secret", "admin.password", "admin.token", "oidc-secret"]


def snippets():
    for page in sorted((ROOT / "docs").rglob("*.md")):
        number = 0
        for section in re.split(r"^##+ ", page.read_text(), flags=re.M):
            command = COMMAND.search(section)
            flags = " ".join(command.groups()).split() if command else []
            for text in BLOCK.findall(section):
                number += 1
                yield pytest.param(text, flags, id=f"{page.stem}-{number}")


@pytest.mark.parametrize(("text", "flags"), list(snippets()))
def test_broker_starts_with_the_configuration(namespace_work, text, flags):
    work = namespace_work
    for name in SECRET_FILES:
        (work / name).write_text(secrets.token_urlsafe(32))
        (work / name).chmod(0o600)

    new_certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split()
    run(*new_certificate, "-subj", "/CN=CA", "-keyout", work / "ca-key.pem", "-out", work / "ca.pem")
    run(
        *new_certificate,
        *["-subj", "/CN=h1", "-CA", work / "ca.pem", "-CAkey", work / "ca-key.pem"],
        *["-addext", "subjectAltName=DNS:h1", "-addext", "basicConstraints=CA:FALSE"],
        *["-keyout", work / "h1-key.pem", "-out", work / "h1.pem"],
    )

    text = re.sub(r'(?m)^(voters = "[^,]*),.*"', r'\1"', text).replace("/etc/tailwater/", "")
    (work / "tailwater.toml").write_text(text)
    words = ["serve", "--config", "tailwater.toml", *SMALL, *flags]
    with Foreground(work / "broker.log", words, prefix=network.on(1)) as broker:
        broker.shown("(recovered)")
