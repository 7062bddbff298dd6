"""The same scripts of paho-mqtt and of Mosquitto's tools, against the MQTT gateway and against Mosquitto."""

import queue
import subprocess
from urllib.parse import urlsplit

import paho.mqtt.client as paho
import pytest

from system import ROOT
from system.gateways.mqtt_servers import *  # noqa: F403
from system.harness.deployment import unique
from system.harness.foreground import SMALL

EXAMPLE, EXAMPLE_OUTPUT = ROOT / "examples/gateways/mqtt.sh", "rooms/kitchen/temperature 21.5\n"
TIMEOUT_S = 60


def run(*words, input=""):
    return subprocess.run(
        list(map(str, words)), input=input, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S, check=True
    ).stdout


def connect_paho(server, scheme, protocol, cleanup):
    """Returns a client with default settings, and a queue of its reason codes and messages."""
    url, events = urlsplit(server.urls[scheme]), queue.Queue()
    client = paho.Client(
        paho.CallbackAPIVersion.VERSION2, protocol=protocol, transport="websockets" if "ws" in scheme else "tcp"
    )
    client.on_connect = client.on_subscribe = client.on_unsubscribe = client.on_disconnect = lambda *arguments: (
        events.put(arguments[3])
    )
    client.on_message = lambda _client, _data, message: events.put(
        (message.topic, message.payload, message.qos, message.retain)
    )
    if scheme in ("mqtts", "wss"):
        client.tls_set(str(server.ca))
        client.username_pw_set(*server.user.split(":"))
    client.connect(url.hostname, url.port)
    client.loop_start()
    cleanup.callback(client.loop_stop)
    cleanup.callback(client.disconnect)
    assert events.get(timeout=TIMEOUT_S) == "Success"
    return client, events


@pytest.mark.parametrize("protocol", [paho.MQTTv311, paho.MQTTv5], ids=["v4", "v5"])
@pytest.mark.parametrize("scheme", ["mqtt", "mqtts", "ws", "wss"])
def test_paho(server, secure_server, topic, cleanup, scheme, protocol):
    target, name = secure_server if scheme in ("mqtts", "wss") else server, f"allowed/{topic}/a"
    (publisher, _), (subscriber, events) = (connect_paho(target, scheme, protocol, cleanup) for _ in range(2))
    publisher.publish(name, "kept", qos=1, retain=True).wait_for_publish(TIMEOUT_S)
    subscriber.subscribe(f"allowed/{topic}/+", qos=2)
    assert [events.get(timeout=TIMEOUT_S) for _ in range(2)] == [[2], (name, b"kept", 1, True)]
    payloads = [b"", bytes(range(256)) * 400, *(b"%d" % number for number in range(40))]
    for qos in range(3):
        for payload in payloads:
            publisher.publish(name, payload, qos)
        assert [events.get(timeout=TIMEOUT_S) for _ in payloads] == [
            (name, payload, qos, False) for payload in payloads
        ]


@pytest.mark.parametrize("version", ["311", "5"])
def test_mosquitto_tools_with_tls_and_a_session(secure_server, topic, version):
    url = secure_server.urls["mqtts"].replace("//", f"//{secure_server.user}@")
    flags, session = (
        ["-L", f"{url}/allowed/{topic}", "--cafile", secure_server.ca, "-V", version, "-q", 2],
        ["-c", "-i", unique("tool")],
    )
    lines = "".join(f"{number}\n" for number in range(15))
    run("mosquitto_sub", *flags, *session, "-E")
    run("mosquitto_pub", *flags, "-l", input=lines)
    assert run("mosquitto_sub", *flags, *session, "-C", 15) == lines


def test_mosquitto_tools_with_properties(server, topic):
    flags = ["-L", f"{server.urls['mqtt']}/{topic}", "-V", 5]
    run(
        "mosquitto_pub",
        *flags,
        "-r",
        "-m",
        "on",
        *"-D publish content-type text/plain -D publish user-property site north".split(),
    )
    assert run("mosquitto_sub", *flags, "-C", 1, "-F", "%p %C %P") == "on text/plain site:north\n"


def test_example(server):
    assert run(EXAMPLE, "-p", urlsplit(server.urls["mqtt"]).port) == EXAMPLE_OUTPUT


def test_playground_needs_no_settings(started):
    with started("serve", "--playground", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", *SMALL) as playground:
        # It is 1883 unless that port is in use.
        flags = ["-p", playground.shown(r"mqtt://\S+:(\d+)\s")]
        run("mosquitto_pub", *flags, "-t", "greeting", "-m", "hello", "-r")
        assert run("mosquitto_sub", *flags, "-t", "greeting", "-C", 1) == "hello\n"
        assert run(EXAMPLE, *flags) == EXAMPLE_OUTPUT
