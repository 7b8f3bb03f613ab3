"""Makes Linux look like macOS for the code of RustRay. Python loads this file if its folder is on PYTHONPATH.

Other packages, such as psutil, gRPC and NumPy, still see Linux, so they keep working. Child processes inherit it.

Emulated:
- `sys.platform`, missing names in the standard library and in the C library, and no /proc, /sys and /dev/shm;
- pages of 16 KiB, `ru_maxrss` in bytes, and a limit of open files below the hard limit;
- Unix sockets with 8 KiB of space, LOCAL_PEERCRED, and EMSGSIZE for descriptors that do not fit;
- the loss of a socket that its sender closes while it is being passed. On macOS this is rare, here it always happens;
- F_GETPATH, F_PREALLOCATE and F_FULLFSYNC. `os.fsync` is missing, because on macOS it does not make data durable.

Not emulated: Apple's frameworks, kqueue, APFS, sleep, and the answers of psutil. So a pass does not prove that RustRay
works on macOS.
"""

import array
import contextlib
import copyreg
import ctypes
import errno
import fcntl
import mmap
import os
import posix
import resource
import select
import signal
import socket
import struct
import sys
import types

OURS = ("rustray", "rustray_jupyter")
PASS_THROUGH = ("pathlib", "glob", "genericpath", "os", "contextlib", "ctypes", __name__)
WRAPPERS = "rustray._integrations.file_events"  # it wraps `os.readlink` for all packages
PAGE = 16384  # Apple silicon
SOCKET_BUFFER = 8192  # the default of Unix sockets; Linux has about 200 KiB
MAX_FILES = 10240  # kern.maxfilesperproc of older Macs
MISSING_IN_LIBC = ("mallopt", "memfd_create", "prctl")

MISSING = {
    os: """EFD_CLOEXEC EFD_NONBLOCK MFD_CLOEXEC O_DIRECT O_NOATIME O_PATH O_TMPFILE P_PIDFD copy_file_range eventfd
        eventfd_read eventfd_write fdatasync getrandom getxattr memfd_create pidfd_open pipe2 posix_fadvise
        posix_fallocate sched_getaffinity sched_setaffinity setns setxattr splice unshare fsync waitid""",
    select: "epoll EPOLLIN EPOLLOUT POLLRDHUP",
    socket: "MSG_CMSG_CLOEXEC MSG_MORE SO_PASSCRED SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK TCP_KEEPIDLE",
    signal: "SIGRTMAX SIGRTMIN pidfd_send_signal sigtimedwait sigwaitinfo",
    resource: "RUSAGE_THREAD prlimit",
    mmap: "MADV_DONTFORK MADV_HUGEPAGE MADV_REMOVE MAP_POPULATE",
}


def called_by_us():
    frame = sys._getframe(1)
    while frame is not None:
        spec = frame.f_globals.get("__spec__")  # also names a module that runs as __main__
        module = getattr(spec, "name", None) or frame.f_globals.get("__name__") or ""
        package = module.partition(".")[0]
        if package not in PASS_THROUGH and module != WRAPPERS:
            return package in OURS
        frame = frame.f_back
    return False


def refuse(module, name):
    raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")


def disguise(module, missing="", **replaced):
    """Hide and replace attributes of a module when our code reads them."""

    def attribute(name):
        def read(_module):
            if name in vars(module) and not called_by_us():
                return vars(module)[name]
            if name in replaced:
                return replaced[name]
            return refuse(module, name)

        return property(read, lambda _module, value: vars(module).update({name: value}))

    members = {name: attribute(name) for name in (*missing.split(), *replaced)}
    # Python creates all later modules by calling `type(sys)`.
    members["__new__"] = lambda _class, *arguments: types.ModuleType(*arguments)
    # Without `__getattr__`, Python 3.14 bypasses the properties in code that runs often.
    module.__class__ = type("module", (types.ModuleType,), {**members, "__getattr__": refuse})
    copyreg.pickle(type(module), lambda _module: (__import__, (module.__name__,)))


def hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and isinstance(arguments[0], str | os.PathLike):
        path = os.fspath(arguments[0])
        if f"{path}/".startswith(("/proc/", "/sys/", "/dev/shm/")) and called_by_us():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def readlink(path, **options):
    hide_proc("open", (path,))
    return posix.readlink(path, **options)


def sendfile(*_arguments):
    raise OSError(errno.ENOTSOCK, os.strerror(errno.ENOTSOCK))  # macOS sends files only to sockets


def getrusage(who):
    usage = list(vars(resource)["getrusage"](who))
    usage[2] *= 1024  # ru_maxrss is in bytes
    return resource.struct_rusage(usage)


def setrlimit(kind, limits):
    if kind == resource.RLIMIT_NOFILE and limits[0] > MAX_FILES:
        raise ValueError("current limit exceeds maximum limit")
    vars(resource)["setrlimit"](kind, limits)


def emulate_libc():
    find = ctypes.CDLL.__getattr__

    def gethostuuid(uuid, _timeout):
        uuid.raw = bytes(range(16))
        return 0

    def __getattr__(self, name):
        if name in MISSING_IN_LIBC and called_by_us():
            raise AttributeError(f"dlsym(RTLD_DEFAULT, {name}): symbol not found")
        return gethostuuid if name == "gethostuuid" else find(self, name)

    ctypes.CDLL.__getattr__ = __getattr__


def files_of(pid):
    """Return the names of the files that a process has open. Each socket has its own name."""
    names = set()
    with contextlib.suppress(OSError):
        # The hook for /proc ignores paths that are bytes.
        for entry in list(os.scandir(b"/proc/%d/fd" % pid)):
            with contextlib.suppress(OSError):
                names.add(posix.readlink(entry.path).decode())
    return names


def emulate_passing():
    send, receive = socket.socket.sendmsg, socket.socket.recvmsg

    def sendmsg(self, buffers, ancillary=(), *rest):
        if not ancillary:
            return send(self, buffers, ancillary, *rest)
        if sum(map(len, buffers)) <= SOCKET_BUFFER:
            with contextlib.suppress(BlockingIOError):
                return send(self, buffers, ancillary, *rest)
        raise OSError(errno.EMSGSIZE, os.strerror(errno.EMSGSIZE))

    def recvmsg(self, *arguments):
        result = receive(self, *arguments)
        for _level, _kind, payload in result[1]:
            sender = struct.unpack("3i", self.getsockopt(socket.SOL_SOCKET, vars(socket)["SO_PEERCRED"], 12))[
                0
            ]
            for fd in array.array("i", payload):
                name = posix.readlink(f"/proc/self/fd/{fd}")
                # One search can miss a socket that the sender duplicates and closes meanwhile. The duplicate stays.
                if name.startswith("socket:") and name not in files_of(sender) | files_of(sender):
                    with socket.socket(fileno=os.dup(fd)) as lost, contextlib.suppress(OSError):
                        lost.shutdown(socket.SHUT_RDWR)
        return result

    socket.socket.sendmsg, socket.socket.recvmsg = sendmsg, recvmsg


def emulate_sockets():
    create, get_option = socket.socket.__init__, socket.socket.getsockopt

    def __init__(self, *arguments, **options):
        create(self, *arguments, **options)
        if self.family == socket.AF_UNIX:
            self.setsockopt(
                socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER // 2
            )  # Linux doubles the number

    def getsockopt(self, level, option, *size):
        if (level, option) == (
            0,
            1,
        ) and self.family == socket.AF_UNIX:  # LOCAL_PEERCRED gives a struct xucred
            uid = struct.unpack("3i", get_option(self, socket.SOL_SOCKET, vars(socket)["SO_PEERCRED"], 12))[1]
            return struct.pack("II", 0, uid).ljust(76, b"\0")
        return get_option(self, level, option, *size)

    socket.socket.__init__, socket.socket.getsockopt = __init__, getsockopt


def emulate_fcntl():
    control = fcntl.fcntl
    f_preallocate, f_getpath, f_fullfsync = 42, 50, 51

    def call(fd, command, *argument):
        if command == f_getpath:
            return os.fsencode(posix.readlink(f"/proc/self/fd/{fd}")).ljust(1024, b"\0")
        if command == f_fullfsync:
            return vars(os)["fsync"](fd)
        if command == f_preallocate:
            _flags, _mode, offset, length, _allocated = struct.unpack("Iiqqq", *argument)
            return vars(os)["posix_fallocate"](fd, os.fstat(fd).st_size + offset, length)
        return control(fd, command, *argument)

    disguise(fcntl, "F_ADD_SEALS F_SETPIPE_SZ", F_GETPATH=f_getpath, F_FULLFSYNC=f_fullfsync, fcntl=call)


disguise(sys, platform="darwin")
disguise(os, MISSING.pop(os), readlink=readlink, sendfile=sendfile)
disguise(mmap, MISSING.pop(mmap), PAGESIZE=PAGE, ALLOCATIONGRANULARITY=PAGE)
disguise(resource, MISSING.pop(resource), getrusage=getrusage, setrlimit=setrlimit)
for _module, _names in MISSING.items():
    disguise(_module, _names)
emulate_libc()
emulate_passing()
emulate_sockets()
emulate_fcntl()
sys.addaudithook(hide_proc)
