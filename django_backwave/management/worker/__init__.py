"""The work of ``backwave_worker``: its flags, and building the worker from them."""
