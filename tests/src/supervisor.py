"""Plays systemd's part in the descriptor store (sd_notify(3), sd_listen_fds(3)), for `Supervisor` in supervisor.rs.

usage: supervisor.py serve SOCKET                  holds the descriptors
       supervisor.py exec SOCKET PROGRAM ARGUMENT...  gets them, and becomes the service's main process

SOCKET takes one request per connection: `names`, `empty`, or `start` and the socket that is to get the other notifications.
"""
import fcntl
import os
import resource
import select
import socket
import struct
import sys

FIRST_FD = 3
CREDENTIALS = struct.Struct("iII")


class Store:
    def __init__(self, path):
        self.entries = []
        self.main_pid = None
        self.observer = None
        self.notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.notify.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self.notify.bind(path + ".notify")
        self.listener = socket.create_server(path, family=socket.AF_UNIX)

    def serve(self):
        while True:
            readable = select.select([self.notify, self.listener], [], [])[0]
            # Notifications come first, so that a request sees the effect of all earlier ones.
            if self.notify in readable:
                self.receive_notification()
            else:
                with self.listener.accept()[0] as client:
                    self.answer(client)

    def receive_notification(self):
        text, messages, _, _ = self.notify.recvmsg(4096, 4096)
        control = {kind: data for _, kind, data in messages}
        descriptors = list(memoryview(control.get(socket.SCM_RIGHTS, b"")).cast("i"))
        fields = dict(line.split("=", 1) for line in text.decode().splitlines())
        if CREDENTIALS.unpack(control[socket.SCM_CREDENTIALS])[0] != self.main_pid:
            list(map(os.close, descriptors))
        elif "FDSTORE" in fields:
            # systemd passes the newest descriptor first.
            self.entries[:0] = [(fields["FDNAME"], descriptor) for descriptor in descriptors]
        elif "FDSTOREREMOVE" in fields:
            self.remove(lambda name: name == fields["FDNAME"])
        elif "MAINPID" in fields:
            self.main_pid = int(fields["MAINPID"])
        elif "READY" in fields and self.observer:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                if sender.connect_ex(self.observer) == 0:
                    sender.send(text)
            self.observer = None

    def answer(self, client):
        request, _, argument = client.makefile().readline().strip().partition(" ")
        if request == "empty":
            self.remove(lambda name: True)
        elif request == "names":
            client.sendall("".join(name + "\n" for name, _ in self.entries).encode())
        elif request == "start":
            self.main_pid = CREDENTIALS.unpack(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))[0]
            self.observer = argument
            for name, descriptor in self.entries:
                socket.send_fds(client, [name.encode()], [descriptor])

    def remove(self, is_removed):
        for name, descriptor in self.entries:
            if is_removed(name):
                os.close(descriptor)
        self.entries = [entry for entry in self.entries if not is_removed(entry[0])]


def receive_entries(path):
    """Yields the stored names and descriptors. A read does not cross a message that has a descriptor."""
    with socket.socket(socket.AF_UNIX) as store:
        store.connect(path)
        store.sendall(f"start {os.environ.get('NOTIFY_SOCKET', '')}\n".encode())
        while (message := socket.recv_fds(store, 256, 1))[0]:
            yield message[0].decode(), message[1][0]


def execute(path, command):
    entries = list(receive_entries(path))
    copies = [fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, FIRST_FD + len(entries)) for _, descriptor in entries]
    for _, descriptor in entries:
        os.close(descriptor)
    for number, copy in enumerate(copies, FIRST_FD):
        os.dup2(copy, number)
    os.environ.update(NOTIFY_SOCKET=path + ".notify", FDSTORE="5000", LISTEN_PID=str(os.getpid()))
    os.environ.update(LISTEN_FDS=str(len(entries)), LISTEN_FDNAMES=":".join(name for name, _ in entries))
    os.execv(command[0], command)


resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
if sys.argv[1] == "serve":
    Store(sys.argv[2]).serve()
else:
    execute(sys.argv[2], sys.argv[3:])
