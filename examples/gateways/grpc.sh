#!/usr/bin/env bash
# Creates a topic, writes a record and reads it with grpcurl: grpc.sh [HOST:PORT]
# Start the gateway first: tailwater serve --services grpc
set -euo pipefail
address=${1:-localhost:50051}
call() { grpcurl -plaintext -d "$2" "$address" "tailwater.v1.$1"; }

call Topics/CreateTopic '{"name": "grpc-example", "partitions": 1}'
# In JSON, bytes are Base64. This value is "hello".
call Records/Produce '{"topic": "grpc-example", "records": [{"value": "aGVsbG8="}]}'
call Records/Read '{"topic": "grpc-example"}'
call Topics/DeleteTopic '{"name": "grpc-example"}'
