"""Sends two jobs to a queue, and then works them off.

pip install python-qpid-proton
python amqp_queue.py [URL] [ADDRESS]
"""

import sys

from proton import Message
from proton.utils import BlockingConnection

url = sys.argv[1] if len(sys.argv) > 1 else "amqp://127.0.0.1:5672"
address = sys.argv[2] if len(sys.argv) > 2 else "/queues/jobs"
connection = BlockingConnection(url)

sender = connection.create_sender(address)
for job in ("resize", "encode"):
    # Returns when the message is durable. The subject becomes the record's key.
    sender.send(Message(job, subject="video-1"))

receiver = connection.create_receiver(address)
for _ in range(2):
    message = receiver.receive()
    print(message.subject, message.body)
    receiver.accept()
connection.close()
