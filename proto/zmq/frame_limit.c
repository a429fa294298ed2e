/*
 * This relies on three properties of libzmq, which test_frame_limit checks by their effects:
 *
 * - It reads connections, and nothing else, with recv().
 * - It reads the greeting by itself, and frames into a larger buffer. So only a short read can be
 *   the first of a connection, and the others need no system call to notice a reused descriptor.
 * - It reads again only after it has queued all frames of the last read.
 */
#include "proto/zmq/frame_limit.h"

#include <link.h>
#include <netdb.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <time.h>

#define DESCRIPTORS_MAX (1 << 20)
#define TELL_S 60
/* Beside the queue: two frames of the handshake, one that is being read, one that waits for room,
 * and those in the hands of the socket's owner. */
#define UNTAKEN_MAX (FRAME_LIMIT_CURVE_HWM + 8)

/* ZMTP 3, https://rfc.zeromq.org/spec/23/ */
#define GREETING_BYTES 64
#define GREETING_SIGNATURE_END 9
#define GREETING_MAJOR 10
#define GREETING_MECHANISM 12
#define FLAG_MORE 1U
#define FLAG_LONG 2U
#define FLAG_COMMAND 4U

enum verdict { VERDICT_GOOD, VERDICT_NOT_ZMTP, VERDICT_TOO_MANY };

struct position {
    ino_t inode;        /* of the socket */
    uint64_t body;      /* bytes to skip; while size_bytes > 0, the size so far */
    uint8_t size_bytes; /* that are still to come */
    uint8_t greeting;   /* bytes of it that have come */
    uint8_t parts;      /* of the unfinished message */
    bool curve;
};

struct connection {
    struct position position; /* for the thread that reads the descriptor */
    atomic_uint untaken;
    atomic_bool written; /* orders the position between threads that get the same descriptor */
};

/* By descriptor. Only the pages in use take memory. */
static struct connection connections[DESCRIPTORS_MAX];
static uintptr_t libzmq_begin;
static uintptr_t libzmq_end;
static _Atomic(void (*)(const char *)) teller;
static _Atomic time_t tell_s;

static int find_libzmq_in(struct dl_phdr_info *object, size_t /*size*/, void * /*ctx*/)
{
    if (strncmp(basename(object->dlpi_name), "libzmq", strlen("libzmq")) != 0) {
        return 0;
    }
    for (size_t i = 0; i < object->dlpi_phnum; i++) {
        const ElfW(Phdr) *segment = &object->dlpi_phdr[i];
        if (segment->p_type == PT_LOAD && (segment->p_flags & PF_X) != 0) {
            libzmq_begin = object->dlpi_addr + segment->p_vaddr;
            libzmq_end = libzmq_begin + segment->p_memsz;
        }
    }
    return 1;
}

[[gnu::constructor]] static void find_libzmq(void)
{
    (void)dl_iterate_phdr(find_libzmq_in, nullptr);
}

static bool follow_greeting(struct position *position, uint8_t byte)
{
    switch (position->greeting++) {
    case 0:
        return byte == UINT8_MAX;
    case GREETING_SIGNATURE_END:
        return (byte & 1U) != 0;
    case GREETING_MAJOR:
        return byte >= 3;
    case GREETING_MECHANISM:
        position->curve = byte == 'C'; /* libzmq refuses all but the socket's own mechanism */
        return true;
    default:
        return true;
    }
}

static bool follow_flags(struct connection *connection, uint8_t flags)
{
    struct position *position = &connection->position;

    position->size_bytes = (flags & FLAG_LONG) != 0 ? sizeof(uint64_t) : 1;
    if (position->curve) {
        atomic_fetch_add(&connection->untaken, 1);
    } else if ((flags & FLAG_MORE) != 0) {
        position->parts++;
    } else if ((flags & FLAG_COMMAND) == 0) { /* a command, such as PING, ends no message */
        position->parts = 0;
    }
    return position->parts < FRAME_LIMIT_PARTS;
}

static enum verdict follow(struct connection *connection, const uint8_t *bytes, size_t count)
{
    struct position *position = &connection->position;

    for (size_t at = 0; at < count;) {
        if (position->greeting < GREETING_BYTES) {
            if (!follow_greeting(position, bytes[at++])) {
                return VERDICT_NOT_ZMTP;
            }
        } else if (position->size_bytes > 0) {
            position->body = position->body << 8U | bytes[at++];
            position->size_bytes--;
        } else if (position->body > 0) {
            const size_t skipped = position->body < count - at ? position->body : count - at;
            position->body -= skipped;
            at += skipped;
        } else if (!follow_flags(connection, bytes[at++])) {
            return VERDICT_TOO_MANY;
        }
    }
    return VERDICT_GOOD;
}

static void tell_drop(int fd)
{
    void (*const tell)(const char *) = atomic_load(&teller);
    struct sockaddr_storage address = {};
    socklen_t address_size = sizeof(address);
    struct ucred user;
    socklen_t user_size = sizeof(user);
    struct timespec now;
    char who[128] = "an unknown address";
    char text[256];

    (void)clock_gettime(CLOCK_MONOTONIC, &now);
    time_t due_s = atomic_load(&tell_s);
    if (tell == nullptr || now.tv_sec < due_s ||
        !atomic_compare_exchange_strong(&tell_s, &due_s, now.tv_sec + TELL_S)) {
        return;
    }
    if (getpeername(fd, (struct sockaddr *)&address, &address_size) == 0 &&
        address.ss_family != AF_UNIX) {
        (void)getnameinfo((struct sockaddr *)&address, address_size, who, sizeof(who), nullptr, 0,
                          NI_NUMERICHOST);
    } else if (getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &user, &user_size) == 0 && user.pid > 0) {
        (void)snprintf(who, sizeof(who), "process %d of user %u", user.pid, user.uid);
    }
    (void)snprintf(text, sizeof(text),
                   "closed the connection with %s, which sent a message of too many frames", who);
    tell(text);
}

static ssize_t receive_limited(int fd, void *buffer, size_t size, int flags)
{
    struct connection *connection = &connections[fd];
    struct stat status;

    if (size <= GREETING_BYTES) {
        if (fstat(fd, &status) != 0) {
            errno = EIO; /* libzmq aborts on some others */
            return -1;
        }
        if (status.st_ino != connection->position.inode) {
            connection->position = (struct position){.inode = status.st_ino};
            atomic_store(&connection->untaken, 0);
        }
    }
    enum verdict verdict = VERDICT_TOO_MANY;
    ssize_t count = 0;
    if (atomic_load(&connection->untaken) <= UNTAKEN_MAX) {
        count = recvfrom(fd, buffer, size, flags, nullptr, nullptr);
        verdict = count > 0 ? follow(connection, buffer, (size_t)count) : VERDICT_GOOD;
    }
    if (verdict == VERDICT_GOOD) {
        return count;
    }
    if (verdict == VERDICT_TOO_MANY) {
        tell_drop(fd);
    }
    errno = verdict == VERDICT_TOO_MANY ? EMSGSIZE : FRAME_LIMIT_NOT_ZMTP;
    return -1;
}

/* It has another name in C, since _FORTIFY_SOURCE defines an inline recv(). */
[[gnu::visibility("default"), gnu::used]] ssize_t
frame_limit_recv(int fd, void *buffer, size_t size, int flags) __asm__("recv");

ssize_t frame_limit_recv(int fd, void *buffer, size_t size, int flags)
{
    const uintptr_t caller = (uintptr_t)__builtin_return_address(0);

    if (caller < libzmq_begin || caller >= libzmq_end) {
        return recvfrom(fd, buffer, size, flags, nullptr, nullptr);
    }
    if (fd < 0 || fd >= DESCRIPTORS_MAX) {
        errno = EMFILE;
        return -1;
    }
    (void)atomic_load_explicit(&connections[fd].written, memory_order_acquire);
    const ssize_t count = receive_limited(fd, buffer, size, flags);
    atomic_store_explicit(&connections[fd].written, true, memory_order_release);
    return count;
}

void frame_limit_taken(const zmq_msg_t *last)
{
    const int fd = zmq_msg_get(last, ZMQ_SRCFD);

    if (fd < 0 || fd >= DESCRIPTORS_MAX) {
        return; /* inproc */
    }
    /* The descriptor may be a new connection's by now. That one gains at most a queue's worth. */
    atomic_uint *untaken = &connections[fd].untaken;
    unsigned count = atomic_load(untaken);
    while (count > 0 && !atomic_compare_exchange_weak(untaken, &count, count - 1)) {
    }
}

void frame_limit_on_drop(void (*tell)(const char *text))
{
    atomic_store(&teller, tell);
}
