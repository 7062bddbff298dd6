"""A proxy with which a test acts while a request is in flight."""

import contextlib
import select
import socket
import socketserver
import threading


class Proxy(socketserver.ThreadingTCPServer):
    """A TCP proxy that calls `on_data` before it forwards anything. If that returns true, it closes the connection."""

    daemon_threads, request_queue_size = True, 128

    def __init__(self, port, on_data):
        super().__init__(("127.0.0.1", 0), None)
        self.target, self.on_data, self.url = ("127.0.0.1", port), on_data, f"http://127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def finish_request(self, client, _):
        with contextlib.suppress(OSError), socket.create_connection(self.target) as server:
            peers = {client: server, server: client}
            for peer in peers:
                peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                for source in select.select(peers, [], [])[0]:
                    if not (data := source.recv(1 << 16)) or self.on_data(data):
                        return
                    peers[source].sendall(data)

    def close(self):
        self.shutdown()
        self.server_close()
