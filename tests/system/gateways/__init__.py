"""The gateways: MQTT, AMQP, Redis, gRPC and GraphQL."""
