"""Installs the clients that these tests use, into a cache directory that is kept between runs."""
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("CLIENTS_DIR") or Path.home() / ".cache/tailwater-clients") / "services"
PYTHON = CACHE / "python/bin/python"


def once(name, files, install):
    """Calls `install` with a directory, unless `files` are unchanged since it last succeeded."""
    directory = CACHE / name
    stamp = directory / hashlib.sha256(b"".join(file.read_bytes() for file in sorted(files))).hexdigest()[:16]
    if not stamp.exists():
        directory.mkdir(parents=True, exist_ok=True)
        install(directory)
        stamp.touch()


def python(directory):
    subprocess.run([sys.executable, "-m", "venv", directory], check=True)
    subprocess.run([PYTHON, "-m", "pip", "install", "-q", "--disable-pip-version-check", "-r", HERE / "requirements.txt"], check=True)


def node(directory):
    for file in (HERE / "node").glob("package*.json"):
        shutil.copy(file, directory)
    subprocess.run(["npm", "ci", "--silent"], cwd=directory, check=True)


def go(directory):
    subprocess.run(["go", "build", "-buildvcs=false", "-o", directory / "client", "."], cwd=HERE / "go", check=True)


def install():
    subprocess.run([HERE.parent / "tools", "venv", "node", "npm", "go", "chromium"], check=True)
    once("python", [HERE / "requirements.txt"], python)
    once("node", [HERE / "node/package-lock.json"], node)
    once("go", (HERE / "go").iterdir(), go)
