"""A RabbitMQ of the tests' own: in a temporary folder, on free ports, gone when its process is.

BACKWAVE_TEST_RABBITMQ_SERVER names the program `rabbitmq-server`, if it is not Debian's or on the path.
"""

import os
import shutil
import subprocess
from contextlib import contextmanager, suppress
from itertools import batched
from pathlib import Path

import pika

from django_backwave.amqp.broker_settings import Broker
from django_backwave.amqp.rabbit.queue_inspection import inspect_queues
from django_backwave.exceptions import BrokerUnavailable
from tests.support.ports import free_port
from tests.support.processes import WAIT_TIMEOUT, wait_until

# Debian's program on the path only changes the user, and then starts this one.
PROGRAM = shutil.which(
    os.environ.get("BACKWAVE_TEST_RABBITMQ_SERVER") or "rabbitmq-server",
    path=f"/usr/lib/rabbitmq/bin:{os.environ['PATH']}",
)

CONFIGURATION = """
listeners.tcp.1 = 127.0.0.1:{port}
listeners.ssl.1 = 127.0.0.1:{tls_port}
ssl_options.cacertfile = {folder}/cert.pem
ssl_options.certfile = {folder}/cert.pem
ssl_options.keyfile = {folder}/key.pem
ssl_options.verify = verify_none
ssl_options.fail_if_no_peer_cert = false
distribution.listener.interface = 127.0.0.1
disk_free_limit.absolute = 1MB
"""

# Erlang's idle threads spin and yield the processor, and on a busy machine they get it back late each time.
NO_SPINNING = "+sbwt none +sbwtdcpu none +sbwtdio none"

#: Seconds for a call of `rabbitmqctl`, which starts an Erlang system of its own.
CONTROL_PATIENCE = 4 * WAIT_TIMEOUT

# Waits until its standard input closes, which the kernel does however we end, and then kills its group.
GUARD = """
epmd -port "$ERL_EPMD_PORT" -address 127.0.0.1 &
"$1" < /dev/null &
cat > /dev/null
kill -9 0
"""


class RabbitMQServer:
    """One node, and a client of it for the test."""

    def __init__(self, folder: Path):
        self.folder, self.port, self.tls_port = folder, free_port(), free_port()
        self._guard = self._connection = None
        self._queues = []
        self._environment = {
            "PATH": f"{Path(PROGRAM).parent}:{os.environ['PATH']}",
            "HOME": str(folder),
            "LANG": "C.UTF-8",
            "ERL_EPMD_PORT": str(free_port()),
            "RABBITMQ_NODENAME": "test@localhost",
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": NO_SPINNING,
            "RABBITMQ_CTL_ERL_ARGS": NO_SPINNING,
            **{
                f"RABBITMQ_{name}": str(folder / name.lower())
                for name in ("CONF_ENV_FILE", "ENABLED_PLUGINS_FILE", "LOG_BASE", "MNESIA_BASE")
            },
        }
        (folder / "rabbitmq.conf").write_text(CONFIGURATION.format(**vars(self)))
        certificate = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=localhost"
        command = ["openssl", *certificate.split(), "-addext", "subjectAltName=DNS:localhost"]
        subprocess.run(command, cwd=folder, check=True, capture_output=True)

    @property
    def parameters(self):
        return pika.ConnectionParameters("127.0.0.1", self.port, heartbeat=0)

    @property
    def setting(self):
        return {"HOST": "127.0.0.1", "PORT": self.port}

    def start(self):
        """Start the node unless it runs, and wait until it takes connections."""
        if self._guard is None:
            with (self.folder / "output").open("a") as output:
                self._guard = subprocess.Popen(
                    ["sh", "-c", GUARD, "guard", PROGRAM],
                    env=self._environment,
                    cwd=self.folder,
                    stdin=subprocess.PIPE,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
        if self._connection is None:
            wait_until(self._connects, deadline=3 * WAIT_TIMEOUT, what=(self.folder / "output").read_text)

    def _connects(self):
        with suppress(BrokerUnavailable):
            inspect_queues(
                Broker(
                    host="127.0.0.1", port=self.port, user="guest", password="guest", vhost="/", tls=False
                ),
                [],
            )
            self._connection = pika.Connection(self.parameters)
            return True
        return False

    def kill(self):
        """End the node as a crash does. Its data stays."""
        if self._connection is not None:
            self._connection.abort()
            self._connection._connection.ioloop.close()  # pika leaves its sockets open
        if self._guard is not None:
            self._guard.communicate()
        self._guard = self._connection = None

    def control(self, *arguments):
        """Run `rabbitmqctl`. A call that fails may have had its effect, or have it later: it ends the node.

        No such effect outlasts the node, and `clear` starts it again for the next test.
        """
        command = [str(Path(PROGRAM).with_name("rabbitmqctl")), *arguments]

        def reaches_the_node():
            done = subprocess.run(
                command, env=self._environment, capture_output=True, text=True, timeout=CONTROL_PATIENCE
            )
            # Erlang gives up a handshake after a few seconds, and a busy machine may take longer.
            assert done.returncode in (os.EX_OK, os.EX_UNAVAILABLE, os.EX_TEMPFAIL), done
            return done.returncode == os.EX_OK

        try:
            wait_until(reaches_the_node, what=f"an answer to {command}")
        except BaseException:
            self.kill()
            raise

    @contextmanager
    def alarm(self):
        """Keep a memory alarm on, which blocks all who publish."""
        self.control("set_vm_memory_high_watermark", "0.000001")
        try:
            yield
        finally:
            self.control("set_vm_memory_high_watermark", "0.4")

    @contextmanager
    def channel(self):
        channel = self._connection.channel()
        try:
            yield channel
        finally:
            channel.abort()

    def declare(self, queue, **arguments):
        """Make a durable broker queue that `clear` deletes."""
        self._queues.append(queue)
        with self.channel() as channel:
            channel.queue_declare(queue, durable=True, arguments=arguments)

    def clear(self, *others):
        self.start()
        with self.channel() as channel:
            for queue in {*self._queues, *others}:
                channel.queue_delete(queue)
        self._queues = []

    def depth(self, queue):
        """Return the messages that wait in a broker queue, and its consumers."""
        with self.channel() as channel:
            found = channel.queue_declare(queue, passive=True).method
        return found.message_count, found.consumer_count

    def put(self, queue, messages):
        """Send pairs of body and properties, and wait for their confirms."""
        with self.channel() as channel:
            confirmed = set()
            channel.confirm_delivery(lambda frame: confirmed.add(frame.method.delivery_tag))
            sent = 0
            for batch in batched(messages, 2000):
                for body, properties in batch:
                    channel.basic_publish(
                        "", queue, body, pika.BasicProperties(delivery_mode=2, **properties)
                    )
                sent += len(batch)
                wait_until(lambda sent=sent: sent in confirmed)

    def taken(self, queue):
        """Empty a broker queue, and return its messages as pairs of properties and body."""
        found, (count, _) = [], self.depth(queue)
        with self.channel() as channel:
            channel.basic_consume(queue, lambda _, __, *message: found.append(message), auto_ack=True)
            wait_until(lambda: len(found) >= count)
        return found
