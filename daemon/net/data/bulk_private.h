/* Between bulk.c (what the loop sees), bulk_stripe.c (a stripe's thread), bulk_send.c,
 * bulk_receive.c, bulk_socket.c and bulk_meter.c. */
#ifndef SEQSYNC_IO_BULK_PRIVATE_H
#define SEQSYNC_IO_BULK_PRIVATE_H

#include "daemon/host/lock.h"
#include "daemon/host/tcp.h"
#include "daemon/net/data/bulk_queue.h"
#include "daemon/net/data/bulk_table.h"
#include "daemon/net/data/bulk_window.h"
#include "daemon/net/data/link_meter.h"
#include "daemon/net/zmq/endpoint.h"
#include "daemon/runtime/loop.h"
#include "proto/wire.h"

/* Of a send's order: the number of its submission, below its priority. */
#define BULK_ORDER_BITS 44

/* Up to this round trip, the fixed send buffer of bulk_socket.c carries 4 Gbit/s or more. */
#define BULK_NEAR_NS UINT64_C(1000000)

struct bulk_peer {
    struct bulk_queue queue;
    _Atomic uint64_t incarnation; /* 0 = not up */
    atomic_uint heard;            /* stripes on which something came from it, as bits */
    atomic_uint stripes;          /* that it has, as its heartbeats say; 0 = unknown */
    char endpoint[ENDPOINT_MAX];  /* under the bulk's lock; "" = its address is not known yet */
    uint64_t shortest_round_ns;   /* the loop thread's; 0 = none since it came up */
    atomic_bool is_distant;
};

/* Of one stripe and peer; its thread's own. */
struct stripe_peer {
    void *push;        /* frames; NULL = there are no sockets now */
    void *back;        /* acknowledgements, which must not wait behind frames */
    uint32_t epoch;    /* of the connection, see bulk_queue.h */
    bool acknowledge;  /* something is to be acknowledged */
    bool has_pipe;     /* push had a connection the last time */
    bool has_back;     /* likewise */
    bool is_distant;   /* push was made for a distant peer */
    bool changed;      /* so ask again whether they have */
    uint64_t beat_ns;  /* when the last heartbeat was sent */
    uint64_t whole_ns; /* when both had the last time, or were made */
    uint64_t taken;    /* the window's base when the peer took something the last time, */
    uint64_t taken_ns; /* and when that was, or when there was nothing to take */
    uint64_t twice_ns; /* when it sent something that it had sent before, */
    uint64_t deaf_ns;  /* and since when it does so again and again */
    char endpoint[ENDPOINT_MAX];
    /* With keys. */
    uint32_t secret_version; /* of the outbound secret that the sockets were made with */
    uint32_t renewals;       /* since both had a connection */
    struct record_state sealing[DATA_ROLES_N];
    struct record_state opening[DATA_ROLES_N];
    struct bulk_window window;
    struct bulk_inbound inbound;
};

/* What a stripe has sent last of what goes to several peers, see payload_checksum(). */
struct stripe_sent {
    const uint8_t *data;
    uint32_t length;
    uint64_t job;
    uint64_t step;
    uint64_t checksum;
};

struct stripe {
    struct bulk *bulk;
    uint32_t index;
    void *pull;
    int wake; /* eventfd */
    int poll; /* epoll */
    bool running;
    uint32_t cancels;      /* seen */
    uint64_t connections;  /* made so far */
    uint64_t burst_ns;     /* when nothing was under way the last time */
    uint32_t burst_frames; /* new ones since then */
    pthread_t thread;
    char bound[ENDPOINT_MAX];  /* what was bound, "" = nothing */
    struct lock lock;          /* of an ipc path */
    struct stripe_peer *peers; /* [node_count] */
    struct stripe_sent sent;
};

struct bulk {
    struct bulk_config config;
    struct data_keys *keys; /* NULL = data goes in the clear, with checksums */
    struct bulk_table table;
    uv_async_t reported;
    pthread_mutex_t lock;
    struct bulk_report *reports; /* oldest first, under lock */
    struct bulk_report **reports_tail;
    struct bulk_send *sent; /* under lock */
    uint64_t submitted;     /* sends, ever; loop thread */
    atomic_bool stopping;
    atomic_uint cancels; /* counts */
    atomic_uint kept;    /* see bulk_message.h */
    _Atomic uint64_t sent_bytes;
    _Atomic uint64_t received_bytes;
    _Atomic uint64_t unexpected_frames;
    _Atomic uint64_t rejected_frames;
    _Atomic uint64_t checksum_errors;
    _Atomic uint64_t duplicate_frames;
    _Atomic uint64_t resent_frames;
    _Atomic uint64_t rescues;
    struct stripe stripes[WIRE_BULK_STRIPES_MAX];
    struct bulk_peer peers[SEQSYNC_NODES_MAX];
    pthread_mutex_t meter_lock;
    struct link_meter meter;
};

/* Makes sockets and thread. Negative errno, with the reason in @ret_text. What was made is undone
 * by stripe_close(). */
int stripe_open(struct stripe *stripe, struct bulk *bulk, uint32_t index, char *ret_text,
                size_t size);

/* Joins the thread and closes the sockets. What libzmq still holds is let go of by zmq_ctx_term().
 */
void stripe_close(struct stripe *stripe);

/* After zmq_ctx_term(). */
void stripe_free(struct stripe *stripe);

/* Connecting takes no longer, nor does what follows until frames can go; or it begins again. */
#define BULK_CONNECT_MS 5000

#define BULK_UNTAKEN_NS (TCP_UNTAKEN_MS * LOOP_NS_PER_MS)
#define BULK_BURST_NS BULK_STUCK_NS /* see burst_allows() */
#define BULK_BURST_URGENT_NS (10 * LOOP_NS_PER_MS)
#define BULK_SLEEP_MS_MAX 1000

/* Whom an event of the thread's epoll is about: a node, or this. */
#define STRIPE_WATCH_OTHER UINT32_MAX

/* The sockets. Negative errno, of stripe_listen() with the reason in @ret_text; what that has made
 * is undone by stripe_unlisten(). stripe_connect() leaves both of a peer's sockets or none; none
 * while its address or secret is not known, which is no error. */
int stripe_listen(struct stripe *stripe, char *ret_text, size_t size);
void stripe_unlisten(struct stripe *stripe);
int stripe_connect(struct stripe *stripe, uint32_t node);
int stripe_renew(struct stripe *stripe, uint32_t node, void **socket); /* if it can be made */
void stripe_disconnect(struct stripe_peer *peer);

/* --- bulk_receive.c: takes what has come; whether there was anything --- */
bool stripe_receive(struct stripe *stripe, uint64_t now_ns);

/* --- bulk_send.c: each returns whether it has sent something --- */
bool stripe_send_new(struct stripe *stripe, uint64_t now_ns);
bool stripe_send_again(struct stripe *stripe, struct stripe_peer *peer, uint64_t now_ns);
bool stripe_send_acknowledgement(struct stripe *stripe, struct stripe_peer *peer);
void stripe_send_heartbeat(struct stripe *stripe, uint32_t node, uint64_t now_ns);

/* A frame's checksum covers its header and @payload, the checksum of its payload. */
uint64_t bulk_frame_checksum(const struct bulk_header *header, uint64_t payload);
uint32_t bulk_ack_checksum(const struct bulk_ack *ack);

/* Something was submitted, cancelled, or a peer changed. Any thread. */
void stripe_wake(struct stripe *stripe);

/* What the stripe's thread tells the links' meter: a frame is under way to @node, which had none;
 * @bytes of those were acknowledged (0: they are given up); a frame came; what part of our port a
 * sender had. And what libzmq's threads tell: they let go of a frame, whose slot is still its. */
void stripe_meter_begin(struct stripe *stripe, uint32_t node, uint64_t now_ns);
void stripe_meter_take(struct stripe *stripe, uint32_t node, uint64_t bytes, uint32_t part,
                       uint64_t now_ns);
void stripe_meter_receive(struct stripe *stripe, const struct bulk_header *header);
uint8_t stripe_meter_part(struct stripe *stripe, uint32_t node);
void stripe_meter_leave(struct stripe *stripe, const struct bulk_slot *slot);

/* Any thread. */
void bulk_report_push(struct bulk *bulk, struct bulk_report *report);
void bulk_send_unref(void *owner, struct bulk_send *send);

#endif
