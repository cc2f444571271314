"""Clients of one site until SIGTERM: POSTs on kept connections and on new ones, and a WebSocket if asked for. None repeats a request.

Usage: clients.py HOST ADDRESS,... [websocket]. Prints "ready", and at the end a JSON object with the answers by name and the failures.
"""
import collections
import http.client
import json
import signal
import socket
import ssl
import sys
import threading
import time

host, addresses = sys.argv[1], sys.argv[2].split(",")
context = ssl._create_unverified_context()
stop = threading.Event()
answers, failures = collections.Counter(), []


def connect(address):
    return context.wrap_socket(socket.create_connection((address, 443), timeout=40), server_hostname=host)


def post(address, keeps):
    connection = http.client.HTTPConnection(host)
    while not stop.is_set():
        try:
            connection.sock = connection.sock or connect(address)
            # A client on the internet is silent for a round trip.
            time.sleep(0.002 if keeps else 0.02)
            connection.request("POST", "/", b"order")
            response = connection.getresponse()
            body = response.read().decode()
            if response.status != 200:
                raise OSError(response.status)
            answers[body.split()[1]] += 1
            if not keeps:
                connection.close()
        except (OSError, http.client.HTTPException) as error:
            failures.append(f"{time.strftime('%T')} {address} keeps={keeps}: {error!r}")
            connection.close()
            time.sleep(0.02)


def echo(stream):
    try:
        while not stop.wait(0.05):
            stream.sendall(b"x")
            if stream.recv(1) != b"x":
                raise OSError("closed")
    except OSError as error:
        failures.append(f"websocket: {error!r}")


threads = [threading.Thread(target=post, args=(address, keeps)) for address in addresses for keeps in (True, True, False)]
if sys.argv[3:]:
    stream = connect(addresses[0])
    stream.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n".encode())
    assert b" 101 " in stream.recv(4096)
    threads.append(threading.Thread(target=echo, args=(stream,)))
signal.signal(signal.SIGTERM, lambda *_: stop.set())
for thread in threads:
    thread.start()
print("ready", flush=True)
for thread in threads:
    thread.join()
print(json.dumps({"answers": answers, "failures": failures[:20]}))
