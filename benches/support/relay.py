"""The line between two labs: a TCP relay on loopback that counts bytes and delays them.

Bytes take half a round trip in each direction, and a new connection carries none during the round trip of its
handshake. Loss and TCP's slow start are not modelled.
"""

import contextlib
import queue
import socket
import threading
import time

PIECE = 256 << 10

# Limits the memory of one direction of a connection.
MAX_PIECES = 256


class Relay:
    def __init__(self, to_port: int, round_trip: float, rate: float = float("inf")) -> None:
        """`rate`: bytes in a second, for each direction of each connection."""
        self.rate = rate
        self.callers: list[socket.socket] = []
        self.to_port = to_port
        self.round_trip = round_trip
        # In both directions, without the headers of TCP and IP.
        self.carried = 0
        self.lock = threading.Lock()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            caller, _ = self.listener.accept()
            self.callers.append(caller)
            threading.Thread(target=self.serve, args=[caller], daemon=True).start()

    def drop(self) -> None:
        """Breaks all connections."""
        for caller in self.callers.copy():
            with contextlib.suppress(OSError):
                caller.shutdown(socket.SHUT_RDWR)

    def serve(self, caller: socket.socket) -> None:
        time.sleep(self.round_trip)
        with caller, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.to_port)) as callee:
            back = threading.Thread(target=self.carry, args=[callee, caller], daemon=True)
            back.start()
            self.carry(caller, callee)
            back.join()

    def carry(self, source: socket.socket, sink: socket.socket) -> None:
        """Reads on while earlier pieces are under way, so that delays do not add up. An empty piece is the end."""
        under_way: queue.Queue[tuple[float, bytes]] = queue.Queue(MAX_PIECES)
        delivery = threading.Thread(target=deliver, args=[under_way, sink], daemon=True)
        delivery.start()
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while piece := source.recv(PIECE):
                with self.lock:
                    self.carried += len(piece)
                under_way.put((time.monotonic() + self.round_trip / 2, piece))
                if pause := len(piece) / self.rate:
                    time.sleep(pause)
        under_way.put((time.monotonic() + self.round_trip / 2, b""))
        delivery.join()


def deliver(under_way: queue.Queue[tuple[float, bytes]], sink: socket.socket) -> None:
    while True:
        due, piece = under_way.get()
        time.sleep(max(0, due - time.monotonic()))
        with contextlib.suppress(OSError):
            if piece:
                sink.sendall(piece)
            else:
                sink.shutdown(socket.SHUT_WR)
        if not piece:
            return
