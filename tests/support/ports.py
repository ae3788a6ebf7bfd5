"""Ports for the servers that tests start."""

import random
import socket


def free_port() -> int:
    """Return a TCP port where nobody listens, and that no other call returns while this process lives.

    A server may take seconds to listen, and tests stop and restart servers. Meanwhile a UDP socket on the
    same port tells the other test processes that the port is taken.

    It lies below the ports that the kernel hands to clients. Among those, a client that tries to
    reach a stopped server can end up connected to itself, and the restart finds the port taken.
    """
    while True:
        port = random.SystemRandom().randrange(20_000, 32_000)
        with socket.socket() as probe, socket.socket(type=socket.SOCK_DGRAM) as reservation:
            try:
                probe.bind(("127.0.0.1", port))
                reservation.bind(("127.0.0.1", port))
            except OSError:
                continue
            reservation.detach()
            return port
