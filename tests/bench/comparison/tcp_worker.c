/*
 * The limit of tests/bench/compare over hosts: what TCP allows where all ends share the processors.
 * Each rank sends the next one as many bytes as an all-reduce must, 2(n-1)/n of the buffer, and
 * receives as many from the one before, on a thread each. Nothing is added or checked on the way.
 *
 * usage: tcp_worker SOCKET NAME RANK RANKS NEXT_ADDRESS PORT SEND_BUFFER_BYTES
 */
#include "tests/bench/comparison/channel.h"

#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

static int rank, ranks, send_buffer_bytes;
static struct sockaddr_in next_address = {.sin_family = AF_INET};
static int listener, to_next, from_previous;
static size_t buffer_bytes;
static float *sent, *received;

static int must(int r, const char *what)
{
    if (r < 0) {
        channel_fail("%s: %s", what, strerror(errno));
    }
    return r;
}

/* @bytes in all, out of or into the @size bytes at @data again and again. */
static void move(bool sending, void *data, size_t size, size_t bytes)
{
    for (size_t done = 0; done < bytes;) {
        const size_t at = done % size, most = size - at < bytes - done ? size - at : bytes - done;
        const ssize_t n = sending ? send(to_next, (char *)data + at, most, MSG_NOSIGNAL)
                                  : recv(from_previous, (char *)data + at, most, 0);
        if (n <= 0) {
            channel_fail("the %s rank: %s", sending ? "next" : "previous",
                         n == 0 ? "it is gone" : strerror(errno));
        }
        done += (size_t)n;
    }
}

/* A byte has then come from each rank by way of those between. */
static void barrier(void)
{
    char byte = 0;

    for (int i = 1; i < ranks; i++) {
        move(/* sending= */ true, &byte, 1, 1);
        move(/* sending= */ false, &byte, 1, 1);
    }
}

static void *sender_main(void *bytes)
{
    move(/* sending= */ true, sent, buffer_bytes, *(size_t *)bytes);
    return NULL;
}

static struct channel_times run(int64_t operations)
{
    size_t bytes = 2 * (size_t)(ranks - 1) * buffer_bytes / (size_t)ranks * (size_t)operations;
    pthread_t sender;

    barrier();
    const double begun = channel_seconds();
    if (pthread_create(&sender, NULL, sender_main, &bytes) != 0) {
        channel_fail("no thread");
    }
    move(/* sending= */ false, received, buffer_bytes, bytes);
    pthread_join(sender, NULL);
    return (struct channel_times){{channel_seconds() - begun}, 1};
}

/* All ranks listen by now: they do before they say hello. */
static void prepare(int64_t n)
{
    const int one = 1, previous = (rank + ranks - 1) % ranks;

    to_next = must(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0), "socket");
    must(setsockopt(to_next, SOL_SOCKET, SO_SNDBUF, &send_buffer_bytes, sizeof(int)), "SO_SNDBUF");
    must(setsockopt(to_next, IPPROTO_TCP, TCP_NODELAY, &one, sizeof(one)), "TCP_NODELAY");
    must(connect(to_next, (struct sockaddr *)&next_address, sizeof(next_address)), "connect");
    from_previous = must(accept(listener, NULL, NULL), "accept");
    buffer_bytes = (size_t)n * sizeof(float);
    sent = channel_memory(buffer_bytes);
    received = channel_memory(buffer_bytes);
    channel_fill(sent, n, rank);
    (void)run(1);
    channel_check(received, n, 1, previous + 1, 0);
}

static void release(void)
{
    close(to_next);
    close(from_previous);
    free(sent);
    free(received);
}

int main(int argc, char **argv)
{
    static const struct channel_work work = {prepare, run, release};

    if (argc != 8 || atoi(argv[4]) < 2 ||
        inet_pton(AF_INET, argv[5], &next_address.sin_addr) != 1) {
        fprintf(stderr, "usage: tcp_worker SOCKET NAME RANK RANKS NEXT_ADDRESS PORT "
                        "SEND_BUFFER_BYTES\n");
        return 2;
    }
    rank = atoi(argv[3]);
    ranks = atoi(argv[4]);
    next_address.sin_port = htons((uint16_t)atoi(argv[6]));
    send_buffer_bytes = atoi(argv[7]);

    const struct sockaddr_in own = {.sin_family = AF_INET, .sin_port = next_address.sin_port};
    listener = must(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0), "socket");
    must(bind(listener, (const struct sockaddr *)&own, sizeof(own)), "bind");
    must(listen(listener, 1), "listen");
    channel_serve(argv[1], argv[2], rank, &work);
    return 0;
}
