"""Has Linux hold a command's system calls that change files, until this process lets them go on.

`torch.save` and safetensors write from C++ and Rust, and a launcher may be a shell script. A filter
sees all of them, is inherited by every child, and needs no root. See seccomp_unotify(2). libseccomp
is missing in most images for training, so this module makes the few calls itself.

The start of a program is held too, since some programs have a service do their work.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import platform
import select
import struct
from typing import NamedTuple

WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


class _Machine(NamedTuple):
    architecture: int  # AUDIT_ARCH_*
    seccomp: int  # the number of that system call
    calls: dict[int, str]


_MACHINES = {
    "x86_64": _Machine(
        architecture=0xC000003E,
        seccomp=317,
        calls={
            2: "open",
            59: "execve",
            76: "truncate",
            77: "ftruncate",
            82: "rename",
            83: "mkdir",
            84: "rmdir",
            85: "creat",
            86: "link",
            87: "unlink",
            88: "symlink",
            257: "openat",
            258: "mkdirat",
            263: "unlinkat",
            264: "renameat",
            265: "linkat",
            266: "symlinkat",
            316: "renameat2",
            437: "openat2",
        },
    ),
    "aarch64": _Machine(
        architecture=0xC00000B7,
        seccomp=277,
        calls={
            34: "mkdirat",
            35: "unlinkat",
            36: "symlinkat",
            37: "linkat",
            38: "renameat",
            45: "truncate",
            46: "ftruncate",
            56: "openat",
            221: "execve",
            276: "renameat2",
            437: "openat2",
        },
    ),
}
_FLAGS_ARGUMENT = {"open": 1, "openat": 2}  # The filter itself lets an open for reading pass.
_NO_FILE = 0x5E95_111C  # a descriptor that only the filter accepts; see `is_filtered`

# From linux/prctl.h, linux/filter.h and linux/seccomp.h
_PR_SET_NO_NEW_PRIVS = 38
_LOAD = 0x20
_JUMP_IF_EQUAL = 0x15
_JUMP_IF_ANY_BIT = 0x45
_RETURN = 0x06
_NUMBER_OFFSET = 0
_ARCHITECTURE_OFFSET = 4
_ARGUMENTS_OFFSET = 16
_RET_ALLOW = 0x7FFF0000
_RET_ERRNO_0 = 0x00050000
_RET_USER_NOTIF = 0x7FC00000
_SET_MODE_FILTER = 1
_FLAG_SPEC_ALLOW = 4  # Without it, older kernels slow the whole command down.
_FLAG_NEW_LISTENER = 8
_FLAG_WAIT_KILLABLE_RECV = 32  # Since Linux 5.19, a signal need not interrupt a held call.
_NOTIF_RECV = 0xC0502100
_NOTIF_SEND = 0xC0182101
_NOTIF_ID_VALID = 0x80082102
_FLAG_CONTINUE = 1
_NOTIFICATION = struct.Struct("QIIiIQ6Q")
_RESPONSE = struct.Struct("QqiI")


class HeldCall(NamedTuple):
    key: int
    thread: int
    name: str
    arguments: list[int]


class Listener:
    """Filters the thread that creates it, and all processes which that thread starts later."""

    def __init__(self) -> None:
        if platform.machine() not in _MACHINES:
            raise OSError(errno.ENOSYS, "the processor is neither x86-64 nor ARM64")
        self._machine = _MACHINES[platform.machine()]
        flags = _FLAG_NEW_LISTENER | _FLAG_SPEC_ALLOW
        try:
            self._file = _install(self._machine, flags | _FLAG_WAIT_KILLABLE_RECV)
        except OSError:
            self._file = _install(self._machine, flags)
        self.allow(HeldCall(0, 0, "", []))  # This raises on a kernel that cannot let a call go on.
        self._poll = select.poll()
        self._poll.register(self._file, select.POLLIN)

    def next_call(self, seconds: float) -> HeldCall | None:
        if not any(events & select.POLLIN for _, events in self._poll.poll(1000 * seconds)):
            return None
        data = bytearray(_NOTIFICATION.size)
        try:
            fcntl.ioctl(self._file, _NOTIF_RECV, data)
        except (FileNotFoundError, InterruptedError):  # The caller or this thread got a signal.
            return None
        key, thread, _flags, number, _architecture, _address, *arguments = _NOTIFICATION.unpack(
            data
        )
        return HeldCall(key, thread, self._machine.calls[number], arguments)

    def is_waiting(self, call: HeldCall) -> bool:
        try:
            fcntl.ioctl(self._file, _NOTIF_ID_VALID, struct.pack("Q", call.key))
        except FileNotFoundError:
            return False
        return True

    def allow(self, call: HeldCall) -> None:
        with contextlib.suppress(FileNotFoundError):  # The caller has been killed.
            fcntl.ioctl(self._file, _NOTIF_SEND, _RESPONSE.pack(call.key, 0, 0, _FLAG_CONTINUE))

    def close(self) -> None:
        """Makes all filtered calls fail from now on, as the death of this process also does."""
        os.close(self._file)


def is_filtered() -> bool:
    """Returns whether this process has inherited the filter of a `Listener`."""
    try:
        os.ftruncate(_NO_FILE, 0)
    except OSError:
        return False
    return True


def _install(machine: _Machine, flags: int) -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    instructions = _program(machine)
    code = ctypes.create_string_buffer(b"".join(instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    file: int = libc.syscall(machine.seccomp, _SET_MODE_FILTER, flags, program)
    if file < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"seccomp: {os.strerror(number)}")
    return file


def _program(machine: _Machine) -> list[bytes]:
    allow = _instruction(_RETURN, _RET_ALLOW)
    hold = _instruction(_RETURN, _RET_USER_NOTIF)
    program = [
        _instruction(_LOAD, _ARCHITECTURE_OFFSET),
        _instruction(_JUMP_IF_EQUAL, machine.architecture, skip_if_true=1),
        allow,
        _instruction(_LOAD, _NUMBER_OFFSET),
    ]
    for number, name in machine.calls.items():
        branch = [hold]
        if name in _FLAGS_ARGUMENT:
            branch = [
                _instruction(_LOAD, _ARGUMENTS_OFFSET + 8 * _FLAGS_ARGUMENT[name]),
                _instruction(_JUMP_IF_ANY_BIT, WRITE_FLAGS, skip_if_false=1),
                hold,
                allow,
            ]
        elif name == "ftruncate":
            branch = [
                _instruction(_LOAD, _ARGUMENTS_OFFSET),
                _instruction(_JUMP_IF_EQUAL, _NO_FILE, skip_if_false=1),
                _instruction(_RETURN, _RET_ERRNO_0),
                hold,
            ]
        program += [_instruction(_JUMP_IF_EQUAL, number, skip_if_false=len(branch)), *branch]
    return [*program, allow]


def _instruction(code: int, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
    return struct.pack("HBBI", code, skip_if_true, skip_if_false, value)
