#!/usr/bin/env bash
# Creates a topic, writes a record and reads it with curl: graphql.sh [URL]
# Start the gateway first: tailwater serve --services graphql
set -euo pipefail
url=${1:-http://localhost:4000/graphql}
post() { curl -sS --fail-with-body -w '\n' --json "{\"query\": \"${1//\"/\\\"}\"}" "$url"; }

post 'mutation { createTopic(name: "graphql-example", partitions: 1) }'
post 'mutation { produce(topic: "graphql-example", records: [{value: {text: "hello"}}]) { partition offset } }'
post '{ records(topic: "graphql-example") { records { offset value { text } } nextOffset } }'
post 'mutation { deleteTopic(name: "graphql-example") }'
