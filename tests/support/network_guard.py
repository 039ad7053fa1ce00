"""A ``sitecustomize`` that records and refuses every attempt of a Python process to reach another host."""

import os
import socket
import sys

_LOCAL = (None, "", "localhost", "127.0.0.1", "::1", "0.0.0.0", "::")


def refuse(target):
    with open(os.environ["REFUSED_HOSTS"], "a", encoding="utf-8") as file:
        print(target, file=file)
    raise socket.gaierror(f"the test refuses {target}")


def audit(event, arguments):
    host = None
    if event in ("socket.getaddrinfo", "socket.gethostbyname", "socket.gethostbyaddr"):
        host = arguments[0]
    elif event in ("socket.connect", "socket.sendto", "socket.sendmsg") and isinstance(arguments[1], tuple):
        host = arguments[1][0]
    elif event == "exec" and getattr(arguments[0], "co_filename", "").endswith(os.path.join("ray", "_private", "services.py")):
        # Ray's probe for its outward address is C++, which raises no event. Refused here, such a Ray opens no port either.
        from ray._common import network_utils

        network_utils.node_ip_address_from_perspective = lambda address=None: refuse("the outward address")
    if host not in _LOCAL:
        refuse(host)


if __name__ == "sitecustomize":
    sys.addaudithook(audit)
