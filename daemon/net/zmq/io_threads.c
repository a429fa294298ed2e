#include "daemon/net/zmq/io_threads.h"

#include "daemon/base/err.h"

#include <stdint.h>
#include <zmq.h>

#define FIRST UINT64_C(1)

static int pin(void *socket, uint64_t threads)
{
    const int r = zmq_setsockopt(socket, ZMQ_AFFINITY, &threads, sizeof(threads));

    return r == 0 ? 0 : err_origin(-zmq_errno());
}

int io_threads_control(void *socket)
{
    return err_trace(pin(socket, FIRST));
}

int io_threads_bulk(void *zmq, void *socket)
{
    const int threads = zmq_ctx_get(zmq, ZMQ_IO_THREADS);
    int type;
    size_t size = sizeof(type);

    if (threads < 0 || zmq_getsockopt(socket, ZMQ_TYPE, &type, &size) != 0) {
        return err_origin(-zmq_errno());
    }
    const int half = threads / 2; /* of all but the first, rounded up; none means any to libzmq */
    const int from = type == ZMQ_PULL ? 1 : threads - half;
    return err_trace(pin(socket, ((FIRST << half) - 1) << from));
}
