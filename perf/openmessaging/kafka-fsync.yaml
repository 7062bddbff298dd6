# Apache Kafka with an fsync for every batch.
# Compare with tailwater-fsync.yaml. See docs/performance.md for instructions.
name: Kafka-fsync
driverClass: io.openmessaging.benchmark.driver.kafka.KafkaBenchmarkDriver

replicationFactor: 3
# With `true`, the driver would first delete every topic of the cluster.
reset: false

topicConfig: |
  min.insync.replicas=2
  flush.messages=1

commonConfig: |
  bootstrap.servers=localhost:9092

producerConfig: |
  acks=all
  enable.idempotence=true
  linger.ms=1
  batch.size=131072

consumerConfig: |
  auto.offset.reset=earliest
  enable.auto.commit=true
