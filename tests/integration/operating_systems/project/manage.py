"""Django's command line, which first tells the test its process."""

import os
import sys

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.write(2, f"manage.py has the id {os.getpid()}\n".encode())
    execute_from_command_line(sys.argv)
