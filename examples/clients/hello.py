from os import environ

from confluent_kafka import Consumer, KafkaException, Producer

config = {"bootstrap.servers": environ["KAFKA_BOOTSTRAP"]}
if "KAFKA_USER" in environ:
    config |= {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": environ["KAFKA_CA"],
        "sasl.mechanism": "SCRAM-SHA-512",
        "sasl.username": environ["KAFKA_USER"],
        "sasl.password": environ["KAFKA_PASSWORD"],
    }


def on_delivery(error, _message):
    if error:
        raise KafkaException(error)


producer = Producer(config | {"enable.idempotence": True})
producer.produce("hello-python", "hello", on_delivery=on_delivery)
producer.flush()

consumer = Consumer(config | {"group.id": "hello-python", "auto.offset.reset": "earliest"})
consumer.subscribe(["hello-python"])
message = consumer.poll()
if message.error():
    raise KafkaException(message.error())
print(message.value().decode())
consumer.close()
