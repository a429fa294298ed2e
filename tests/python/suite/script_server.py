"""Stands in for `python`, and spares a script the import of PyTorch.

    python script_server.py SOCKET                  serves until its standard input ends
    python -S script_server.py SOCKET ARGUMENT ...  runs a script, or -m MODULE, in a fork of that

The fork gets the caller's streams, variables and folder, and then runs seqsync.pth. The caller
passes on signals and the exit status, and its death kills the fork.

A patch that must precede PyTorch's import comes too late here, like that of `init_process_group`.
A test of such a patch, or of who is whose parent, needs a real process.
"""

import atexit
import gc
import json
import os
import runpy
import selectors
import signal
import site
import socket
import sys

PTH_FOLDER = os.path.abspath(f"{__file__}/../../../../client/python")
REQUEST_BYTES = 1 << 18


def request_fork(path, arguments):
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect(path)
    request = json.dumps([arguments, dict(os.environ), os.getcwd()])
    socket.send_fds(connection, [request.encode()], [0, 1, 2])
    pid = int(connection.recv(16))
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, lambda number, _: os.kill(pid, number))
    status = int(connection.recv(16))
    if status < 0:
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    sys.exit(status)


class Fork:
    def __init__(self, pid, connection):
        self.pid = pid
        self.connection = connection
        self.end = open(os.pidfd_open(pid))

    def finish(self, selector):
        """Follows the end of the fork, or of its caller."""
        os.kill(self.pid, signal.SIGKILL)  # which leaves the status of one that has ended
        status = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        try:
            self.connection.send(b"%d" % status)
        except OSError:  # The caller has died.
            pass
        for file in self.connection, self.end:
            selector.unregister(file)
            file.close()


def serve(path):
    """Returns only in a fork, with its request and its streams."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(path)
    listener.listen()
    selector = selectors.PollSelector()
    selector.register(listener, selectors.EVENT_READ)
    selector.register(sys.stdin, selectors.EVENT_READ)
    print("ready", flush=True)
    while True:
        (key, _), *_ = selector.select()
        if key.data:
            key.data.finish(selector)
            continue
        if key.fileobj is sys.stdin:
            for fork in {each.data for each in selector.get_map().values() if each.data}:
                fork.finish(selector)
            os._exit(0)
        connection, _ = listener.accept()
        request, streams, _, _ = socket.recv_fds(connection, REQUEST_BYTES, 3)
        if (pid := os.fork()) == 0:
            files = [each.fileobj for each in selector.get_map().values()]
            for file in {connection, *files} - {sys.stdin}:
                file.close()
            return json.loads(request), streams
        for stream in streams:
            os.close(stream)
        connection.send(b"%d" % pid)
        fork = Fork(pid, connection)
        selector.register(connection, selectors.EVENT_READ, fork)
        selector.register(fork.end, selectors.EVENT_READ, fork)


def become_caller(variables, folder, streams):
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(variables)
    sys.modules["tempfile"].tempdir = None  # which PyTorch's import has looked up
    sys.path[:1] = filter(None, variables.get("PYTHONPATH", "").split(os.pathsep))
    site.addpackage(PTH_FOLDER, "seqsync.pth", set())


def run(arguments):
    if arguments[0] == "-u":  # as torchrun passes it
        sys.stdout.reconfigure(write_through=True)
        arguments = arguments[1:]
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        sys.path.insert(0, os.getcwd())
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        sys.path.insert(0, os.path.dirname(os.path.abspath(sys.argv[0])))
        runpy.run_path(sys.argv[0], run_name="__main__")


def main(path, *arguments):
    if arguments:
        request_fork(path, arguments)
    gc.disable()
    import torch._dynamo  # noqa: F401 (every optimizer imports it)

    gc.freeze()  # or a fork's collector would copy every page
    gc.enable()
    atexit.register(gc.unfreeze)  # or Triton would report its objects as leaked
    (arguments, variables, folder), streams = serve(path)
    become_caller(variables, folder, streams)
    run(arguments)


if __name__ == "__main__":
    main(*sys.argv[1:])
