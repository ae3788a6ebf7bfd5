"""Messages to and from RabbitMQ. `BACKWAVE_TEST_FULL=1` gives the sizes of the docs."""
