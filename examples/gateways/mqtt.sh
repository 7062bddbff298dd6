#!/usr/bin/env bash
# Delivers a reading to a client that was offline, with Mosquitto's tools. Start `tailwater serve --playground` first.
# Arguments go to both tools, as in: examples/gateways/mqtt.sh -h HOST -p PORT
set -euo pipefail

session=(--id dashboard --disable-clean-session --qos 1 --topic 'rooms/+/temperature')

# Subscribe in a persistent session, and exit.
mosquitto_sub "$@" "${session[@]}" -E

# This returns when the message is durable, as a record of the topic `messages`.
mosquitto_pub "$@" --qos 1 --topic rooms/kitchen/temperature --message 21.5

# Resume the session, and print one message.
mosquitto_sub "$@" "${session[@]}" --verbose -C 1
