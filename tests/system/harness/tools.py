"""Installs the programs that these tests need into the user's cache, and runs commands.

As a program, `python3 -m system.harness.tools NAME` prints the path of the named program.
"""

import functools
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "tailwater"
CONDA_PACKAGES = {
    "actionlint": ("actionlint", "1.7.12"),
    "coredns": ("coredns", "1.8.4"),
    "docker-compose": ("docker-compose", "5.5.1"),
    "etcd": ("etcd", "3.4.16"),
    "helm": ("kubernetes-helm", "4.2.0"),
    "kube-apiserver": ("kubernetes-server", "1.34.3"),
    "kube-controller-manager": ("kubernetes-server", "1.34.3"),
    "kube-proxy": ("kubernetes-server", "1.34.3"),
    "kube-scheduler": ("kubernetes-server", "1.34.3"),
    "kubectl": ("kubernetes-client", "1.34.3"),
    "kubelet": ("kubernetes-server", "1.34.3"),
    "lychee": ("lychee", "0.23.0"),
    "mdbook": ("mdbook", "0.5.2"),
    "syft": ("syft", "1.44.0"),
    "weed": ("seaweedfs", "4.18"),
}
# The package of each program, and its path there.
DEBIAN_PACKAGES = {
    "busybox": ("busybox-static", "bin/busybox"),
    "containerd": ("containerd", "usr/bin/containerd"),
    "nginx": ("nginx", "usr/sbin/nginx"),
    "prometheus": ("prometheus", "usr/bin/prometheus"),
    "promtool": ("prometheus", "usr/bin/promtool"),
    "ptp": ("containernetworking-plugins", "usr/lib/cni/ptp"),
    "runc": ("runc", "usr/sbin/runc"),
}
# Scripts for the browser, which need none of their packages' dependencies.
NPM_PACKAGES = {
    "axe-core": "4.14.2",
    "mermaid": "13.0.0",
}


def run(*command, **options):
    """Runs a command and returns its output. Raises an error with the output if it fails."""
    done = subprocess.run(
        [str(each) for each in command], capture_output=True, text=True, timeout=600, check=False, **options
    )
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


@functools.cache
def tool(name):
    """Returns the path of a program in the tables above, installing it if it is not on the PATH."""
    return shutil.which(name) or (from_conda_forge(name) if name in CONDA_PACKAGES else from_debian(name))


def from_conda_forge(name):
    package, version = CONDA_PACKAGES[name]
    prefix = CACHE / f"{package}-{version}"
    if not (prefix / "bin" / name).exists():
        if not shutil.which("micromamba"):
            sys.exit(f"missing: {name}; install it, or micromamba, with which this script can")
        run("micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", f"{package}={version}")
    return prefix / "bin" / name


def from_debian(name):
    """Unpacks Debian's package, because installing it would start a service."""
    main_package, member = DEBIAN_PACKAGES[name]
    prefix = CACHE / main_package
    path = prefix / member
    # promtool has its own package since Debian 13.
    for package in (main_package, name):
        if path.exists():
            break
        if not shutil.which("apt-get"):
            sys.exit(f"missing: {name}; install {main_package}")
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory() as work:
            if os.geteuid() == 0:
                run("apt-get", "update", "-qq")
            run("apt-get", "download", package, cwd=work)
            run("dpkg-deb", "--extract", *Path(work).glob("*.deb"), prefix)
    return path


def npm_package(name):
    """Returns the directory of a package in `NPM_PACKAGES`, downloading it if it is missing."""
    version = NPM_PACKAGES[name]
    directory = CACHE / f"{name}-{version}"
    if not directory.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as work:
            archive = run("npm", "pack", "--silent", f"{name}@{version}", cwd=work).strip()
            run("tar", "-xzf", archive, cwd=work)
            Path(work, "package").rename(directory)
    return directory


if __name__ == "__main__":
    print(tool(sys.argv[1]))
