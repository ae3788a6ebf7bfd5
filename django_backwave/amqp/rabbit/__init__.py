"""All code that talks to RabbitMQ. It needs pika, from the extra ``[rabbitmq]``."""
