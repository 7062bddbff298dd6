spring.kafka:
  bootstrap-servers: ${KAFKA_BOOTSTRAP}
  consumer.auto-offset-reset: earliest
---
spring.config.activate.on-profile: secure
spring.kafka.properties:
  security.protocol: SASL_SSL
  ssl.truststore.type: PEM
  ssl.truststore.location: ${KAFKA_CA}
  sasl.mechanism: SCRAM-SHA-512
  sasl.jaas.config: >-
    org.apache.kafka.common.security.scram.ScramLoginModule required
    username="${KAFKA_USER}" password="${KAFKA_PASSWORD}";
