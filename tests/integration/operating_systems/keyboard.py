"""Presses a key in the console of a process on Windows: `python keyboard.py PID Ctrl-C|Ctrl-Break`."""

import ctypes
import os
import signal
import sys
from ctypes import wintypes

EVENTS = {"Ctrl-C": 0, "Ctrl-Break": 1}
ALL_ACCESS = 0x1FFFFF


def send_console_event(pid: int, event: int) -> None:
    kernel = ctypes.windll.kernel32
    kernel.FreeConsole()
    assert kernel.AttachConsole(pid), ctypes.WinError()
    for number in signal.SIGINT, signal.SIGBREAK:  # the key reaches this process too
        signal.signal(number, lambda *_: None)
    if kernel.GenerateConsoleCtrlEvent(event, 0):
        return
    # Wine 8 can't send Ctrl-Break, so start the thread that a console would start in each of its processes.
    assert hasattr(ctypes.windll.ntdll, "wine_get_version"), ctypes.WinError()
    pids = (wintypes.DWORD * 64)()
    count = kernel.GetConsoleProcessList(pids, len(pids))
    assert count, ctypes.WinError()
    for each in set(pids[:count]) - {os.getpid()}:
        process = kernel.OpenProcess(ALL_ACCESS, False, each)
        kernel.CreateRemoteThread(process, None, 0, ctypes.windll.kernelbase.CtrlRoutine, event, 0, None)


if __name__ == "__main__":
    send_console_event(int(sys.argv[1]), EVENTS[sys.argv[2]])
    os._exit(0)  # Python's own end would give up the handlers, and the key may still be on its way
