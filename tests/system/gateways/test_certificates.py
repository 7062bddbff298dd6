"""Replaces the certificate and the CA under all services of the full edition."""

from system.harness.cluster import Standalone
from system.harness.ports import free_address
from system.security.certificates import Authority, is_trusted

SERVICES = ["console", "registry", "http", "analytics", "mqtt", "amqp", "redis", "grpc", "graphql"]
POSTGRES = "analytics-postgres"


def test_all_ports_present_the_new_certificate(deploy):
    addresses = {key: free_address() for key in [*SERVICES, POSTGRES]}
    with deploy("certificates", Standalone) as broker:
        flags = [f"--{key}={address}" for key, address in addresses.items()]
        broker.enable_secure_mode().start("--services", ",".join(SERVICES), *flags)

        def wait_for(ca):
            for key, address in addresses.items():
                broker.wait(f"{key} is trusted", lambda key=key, at=address: is_trusted(at, ca, key == POSTGRES))

        wait_for(broker.ca)
        fresh = Authority(broker.work, "fresh")
        fresh.install(broker.secure)
        wait_for(fresh.ca)
