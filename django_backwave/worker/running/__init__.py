"""One attempt at a time: slots, the threads and the event loop behind them, and the handler's run."""
