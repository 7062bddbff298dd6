"""The analytics service, and waiting for its jobs."""

import subprocess

from system.harness.ports import free_port
from system.harness.services import ServicesProcess
from system.harness.waiting import wait_until
from system.harness.web import request


def self_signed(directory):
    """Returns the files of a new certificate for 127.0.0.1, and of its key."""
    certificate, key = directory / "server.pem", directory / "server-key.pem"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run([*command.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    return certificate, key


class AnalyticsService(ServicesProcess):
    """A `tailwater services` process with the console, the registry and the analytics service. A restart keeps its jobs."""

    NAMES = ("console", "registry", "analytics")
    FATAL = "panic in a service"

    def __init__(self, broker, *flags, ca=None, directory=None):
        super().__init__(broker, self.NAMES, *flags, ca=ca)
        self.console, self.registry, self.url = self.urls.values()
        self.postgres_port, self.root = free_port(), broker.root
        self.directory, self.secrets = directory or self.log.with_suffix(""), broker.work / "secrets"
        self.secrets.mkdir(exist_ok=True)
        self.flags += [
            "--analytics-postgres",
            f"127.0.0.1:{self.postgres_port}",
            "--analytics-dir",
            self.directory,
            "--analytics-secrets-dir",
            self.secrets,
        ]
        self.flags += ["--analytics-source-dirs", broker.work.parent]

    def request(self, method, path, body=None, user=None, headers=None):
        """Sends a request as `user`, which is NAME:PASSWORD, and returns a `web.Response`."""
        return request(method, self.url + path, body, headers, user, self.ca)

    def wait_for_job(self, kind, name, condition, user=None, seconds=120):
        """Waits until `condition` holds for a job of the kind "sinks" or "indexes", and returns the job."""

        def matching():
            response = self.request("GET", f"/v1/{kind}/{name}", user=user)
            return response.status != 503 and condition(job := response.ok()) and job

        try:
            return wait_until(f"{name} has the expected status", matching, seconds)
        except TimeoutError as error:
            raise TimeoutError(f"{error}: {self.request('GET', f'/v1/{kind}/{name}', user=user).body}") from None

    def wait_for_state(self, kind, name, state, says="", **options):
        """Waits for a state, with an error that contains `says`."""
        return self.wait_for_job(
            kind,
            name,
            lambda job: job["status"]["state"] == state and says in (job["status"]["error"] or ""),
            **options,
        )

    def wait_until_caught_up(self, kind, name, **options):
        """Waits until a job has committed all that has been produced."""

        def is_caught_up(job):
            status = job["status"]
            assert status["state"] != "failed", status
            return status["state"] == "running" and all(
                one["committed_offset"] == one["end_offset"] for one in status["partitions"]
            )

        return self.wait_for_job(kind, name, is_caught_up, **options)
