/* Encrypted data: a real receiver over ipc, and connections of the test's own that alter, replay
 * and reorder what they send. */
#include "daemon/net/data/bulk_private.h"
#include "daemon/net/zmq/curve.h"
#include "tests/support/proc.h"
#include "tests/support/tmp.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>

#include <cmocka.h>
#include <openssl/evp.h>
#include <openssl/kdf.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#define NODES 3
#define SENDER 1
#define BYTES (RECORD_PART_BYTES + 1001) /* of a frame, in two parts */
#define FRAMES ((size_t)2)               /* of the transfer */
#define SOON_MS 20000
#define HEADER_BYTES (BULK_HEADER_BYTES + RECORD_TRAILER_BYTES)

struct frame {
    uint8_t header[HEADER_BYTES];
    uint8_t payload[BYTES];
};

struct connection {
    void *socket;
    struct record_state state;
};

static struct fixture {
    struct tmp tmp;
    uv_loop_t loop;
    void *zmq;
    struct curve *curve;
    struct bulk *bulk;
    char endpoints[NODES][TMP_PATH_MAX];
    char keys[NODES][CURVE_KEY_BYTES];
    const char *public_keys[NODES];
    struct data_secret secrets[NODES];
    struct connection connections[3];
    uint32_t arrivals;
    uint32_t serial;
    uint8_t source[FRAMES * BYTES];
    uint8_t target[FRAMES * BYTES];
    struct frame frames[4];
} * f;

static void on_arrival(void *ctx, const struct bulk_arrival *arrival)
{
    (void)ctx;
    (void)arrival;
    f->arrivals++;
}

static void offer(uint32_t node)
{
    struct data_keys *keys = curve_data_keys(f->curve);

    assert_int_equal(data_keys_offer(keys, node, &f->secrets[node]), 0);
    data_keys_get(keys, node, DATA_INBOUND, &f->secrets[node]);
}

static int setup(void **state)
{
    static const char *const names[NODES] = {"a", "b", "c"};
    static const char *endpoints[NODES];
    char path[TMP_PATH_MAX + 16];
    char why[256];
    (void)state;

    f = calloc(1, sizeof(*f));
    tmp_make(&f->tmp);
    uv_loop_init(&f->loop);
    f->zmq = zmq_ctx_new();
    for (uint32_t node = NODES; node-- > 0;) {
        (void)snprintf(path, sizeof(path), "ipc://%.80s/%u", f->tmp.path, node);
        memcpy(f->endpoints[node], path, TMP_PATH_MAX);
        (void)snprintf(path, sizeof(path), "%s/%u.key", f->tmp.path, node);
        assert_int_equal(curve_generate(path, f->keys[node]), 0);
        f->public_keys[node] = f->keys[node];
        endpoints[node] = f->endpoints[node];
    }
    const struct curve_config curve = {f->zmq, path, 0, NODES, names, f->public_keys, NULL};
    assert_int_equal(curve_open(&curve, &f->curve, why, sizeof(why)), 0);
    const struct bulk_config bulk = {.loop = &f->loop,
                                     .zmq = f->zmq,
                                     .curve = f->curve,
                                     .node_count = NODES,
                                     .incarnation = 100,
                                     .names = names,
                                     .endpoints = endpoints,
                                     .stripes = 1,
                                     .ops = {.on_arrival = on_arrival}};
    assert_int_equal(bulk_open(&bulk, &f->bulk, why, sizeof(why)), 0);
    for (uint32_t node = 1; node < NODES; node++) {
        offer(node);
        bulk_peer(f->bulk, node, 100 + node);
    }
    for (size_t i = 0; i < sizeof(f->source); i++) {
        f->source[i] = (uint8_t)(1 + i % 251);
    }
    /* The border between the pieces is none between frames or parts. */
    const struct bulk_piece pieces[] = {{f->target, 77}, {f->target + 77, sizeof(f->target) - 77}};
    return bulk_expect(f->bulk, &(struct bulk_key){.job = 1, .kind = BULK_KV, .node = SENDER}, 1, 1,
                       pieces, 2);
}

static int teardown(void **state)
{
    (void)state;
    for (size_t i = 0; i < 3; i++) {
        zmq_close(f->connections[i].socket);
        record_deinit(&f->connections[i].state);
    }
    bulk_close(f->bulk);
    curve_close(f->curve);
    zmq_ctx_term(f->zmq);
    bulk_free(f->bulk);
    uv_run(&f->loop, UV_RUN_DEFAULT);
    const int r = uv_loop_close(&f->loop);
    tmp_remove(&f->tmp);
    free(f);
    return r;
}

/* Connects as @node with @secret. Returns whether the handshake succeeds. */
static bool dial(size_t index, uint32_t node, const struct data_secret *secret, uint64_t number)
{
    const struct data_connection id = {.number = number, .role = DATA_FRAMES};
    struct connection *connection = &f->connections[index];
    void *monitor = zmq_socket(f->zmq, ZMQ_PAIR);
    const int zero = 0;
    const int soon_ms = SOON_MS;
    uint16_t event[3] = {0};
    char name[32];

    zmq_close(connection->socket);
    connection->socket = zmq_socket(f->zmq, ZMQ_PUSH);
    zmq_setsockopt(connection->socket, ZMQ_LINGER, &zero, sizeof(zero));
    zmq_setsockopt(monitor, ZMQ_RCVTIMEO, &soon_ms, sizeof(soon_ms));
    assert_int_equal(data_keys_apply_client(connection->socket, secret, node, &id), 0);
    record_connect(&connection->state, secret, &id);
    (void)snprintf(name, sizeof(name), "inproc://monitor-%u", f->serial++);
    zmq_socket_monitor(connection->socket, name,
                       ZMQ_EVENT_HANDSHAKE_SUCCEEDED | ZMQ_EVENT_HANDSHAKE_FAILED_AUTH);
    zmq_connect(monitor, name);
    zmq_connect(connection->socket, f->endpoints[0]);
    assert_int_equal(zmq_recv(monitor, event, sizeof(event), 0), sizeof(event));
    zmq_socket_monitor(connection->socket, NULL, 0);
    zmq_close(monitor);
    return event[0] == ZMQ_EVENT_HANDSHAKE_SUCCEEDED;
}

/* Frame @index of the transfer, as the next message of a connection. */
static struct frame *seal(struct frame *frame, size_t connection, size_t index)
{
    const struct bulk_header header = {.job = 1,
                                       .generation = 1,
                                       .step = 1,
                                       .incarnation = 100 + SENDER,
                                       .offset = index * BYTES,
                                       .total = sizeof(f->source),
                                       .sequence = 1 + index,
                                       .length = BYTES,
                                       .node = SENDER,
                                       .session = 1,
                                       .kind = BULK_KV};
    zmq_msg_t part;

    bulk_header_encode(&header, frame->header);
    zmq_msg_init_data(&part, frame->payload, BYTES, NULL, NULL);
    assert_true(record_seal(&f->connections[connection].state, frame->header, BULK_HEADER_BYTES,
                            f->source + index * BYTES, &part, 1));
    zmq_msg_close(&part);
    return frame;
}

static uint64_t frames_seen(void)
{
    struct bulk_counters counters;

    bulk_counters(f->bulk, &counters);
    return counters.received_bytes / BYTES + counters.rejected_frames + counters.checksum_errors +
           counters.unexpected_frames + counters.duplicate_frames;
}

static bool has_seen_more(void *before)
{
    return frames_seen() > *(const uint64_t *)before;
}

/* Sends, waits until the receiver has dealt with it, and returns whether it took the payload. */
static bool is_taken(size_t connection, const struct frame *frame)
{
    void *socket = f->connections[connection].socket;
    uint64_t seen = frames_seen();
    const uint64_t bytes = f->bulk->received_bytes;

    zmq_send(socket, frame->header, HEADER_BYTES, ZMQ_SNDMORE);
    zmq_send(socket, frame->payload, RECORD_PART_BYTES, ZMQ_SNDMORE);
    zmq_send(socket, frame->payload + RECORD_PART_BYTES, BYTES - RECORD_PART_BYTES, 0);
    assert_true(proc_wait_until(has_seen_more, &seen, SOON_MS));
    return f->bulk->received_bytes > bytes;
}

static bool has_arrived(void *ctx)
{
    (void)ctx;
    uv_run(&f->loop, UV_RUN_NOWAIT);
    return f->arrivals > 0;
}

static void expect_whole(void)
{
    assert_true(proc_wait_until(has_arrived, NULL, SOON_MS));
    assert_int_equal(f->arrivals, 1);
    assert_memory_equal(f->target, f->source, sizeof(f->source));
}

static void expect_only_first_frame(void)
{
    static const uint8_t zeros[BYTES];

    assert_false(has_arrived(NULL));
    assert_memory_equal(f->target, f->source, BYTES);
    assert_memory_equal(f->target + BYTES, zeros, BYTES);
}

static void no_altered_byte_is_used(uint64_t cipher)
{
    static const size_t places[] = {0, RECORD_PART_BYTES - 1, RECORD_PART_BYTES, BYTES - 1};

    assert_true(dial(0, SENDER, &f->secrets[SENDER], 2 | cipher));
    assert_true(is_taken(0, seal(&f->frames[0], 0, 0)));
    assert_null(memmem(f->frames[0].payload, BYTES, f->source, 16));
    for (size_t i = 0; i < HEADER_BYTES; i++) {
        seal(&f->frames[1], 0, 1)->header[i] ^= (uint8_t)(1 << i % 8);
        assert_false(is_taken(0, &f->frames[1]));
    }
    for (size_t i = 0; i < sizeof(places) / sizeof(places[0]); i++) {
        seal(&f->frames[1], 0, 1)->payload[places[i]] ^= 1;
        assert_false(is_taken(0, &f->frames[1]));
        expect_only_first_frame();
    }
    memcpy(seal(&f->frames[1], 0, 1)->payload, f->frames[0].payload, BYTES);
    assert_false(is_taken(0, &f->frames[1]));
    expect_only_first_frame();
    assert_true(is_taken(0, seal(&f->frames[1], 0, 1)));
    expect_whole();
}

static void no_altered_byte_is_used_with_aes(void **state)
{
    (void)state;
    no_altered_byte_is_used(0);
}

static void no_altered_byte_is_used_with_chacha(void **state)
{
    (void)state;
    no_altered_byte_is_used(DATA_CHACHA);
}

static void replayed_and_reordered_frames_are_dropped_and_sent_again(void **state)
{
    (void)state;
    assert_true(dial(0, SENDER, &f->secrets[SENDER], 2));
    seal(&f->frames[1], 0, 1);
    assert_true(is_taken(0, seal(&f->frames[0], 0, 0)));
    assert_false(is_taken(0, &f->frames[1]));
    assert_false(is_taken(0, &f->frames[0]));
    /* Neither reaches the window, which would count the second as a duplicate. */
    assert_int_equal(f->bulk->unexpected_frames, 2);

    seal(&f->frames[2], 0, 1);
    assert_memory_not_equal(f->frames[2].payload, f->frames[1].payload, 16);
    assert_true(dial(1, SENDER, &f->secrets[SENDER], 4));
    assert_false(is_taken(1, seal(&f->frames[3], 1, 0)));
    assert_int_equal(f->bulk->duplicate_frames, 1);
    assert_false(is_taken(0, &f->frames[2]));
    assert_false(is_taken(1, &f->frames[2]));
    expect_only_first_frame();
    assert_true(is_taken(1, seal(&f->frames[3], 1, 1)));
    expect_whole();
}

static void foreign_frames_and_old_secrets_are_refused(void **state)
{
    const struct data_secret old = f->secrets[SENDER];
    (void)state;

    assert_true(dial(0, SENDER, &old, 2));
    assert_true(dial(1, 2, &f->secrets[2], 2));
    /* Another member, in the sender's name: on its own connection, and on the sender's. */
    assert_false(is_taken(1, seal(&f->frames[0], 1, 0)));
    assert_false(is_taken(0, &f->frames[0]));
    /* The key of the acknowledgements. */
    record_connect(&f->connections[2].state, &old,
                   &(struct data_connection){.number = 2, .role = DATA_ACKS});
    assert_false(is_taken(0, seal(&f->frames[0], 2, 0)));
    assert_true(is_taken(0, seal(&f->frames[0], 0, 0)));

    offer(SENDER);
    assert_false(is_taken(0, seal(&f->frames[1], 0, 1)));
    assert_false(dial(1, SENDER, &old, 4));
    expect_only_first_frame();
    assert_true(dial(1, SENDER, &f->secrets[SENDER], 2));
    assert_true(is_taken(1, seal(&f->frames[1], 1, 1)));
    expect_whole();
}

static void a_password_admits_once_and_strangers_displace_nobody(void **state)
{
    (void)state;
    assert_true(dial(0, SENDER, &f->secrets[SENDER], 4));
    assert_false(dial(1, SENDER, &f->secrets[SENDER], 4));
    assert_false(dial(1, SENDER, &f->secrets[SENDER], 2));
    assert_false(dial(1, SENDER, &f->secrets[2], UINT64_MAX));
    assert_false(dial(1, NODES, &f->secrets[SENDER], 6));
    assert_false(dial(1, 0, &(struct data_secret){.version = 1}, 6));
    assert_true(is_taken(0, seal(&f->frames[0], 0, 0)));
    assert_true(dial(1, SENDER, &f->secrets[SENDER], 6));
    assert_true(is_taken(1, seal(&f->frames[1], 1, 1)));
    expect_whole();
}

/* A handshake command of 1 MiB is refused by its length, before it is read. */
static void a_connection_without_a_password_pins_little_memory(void **state)
{
    static const uint8_t greeting[73] = {0xff, [9] = 0x7f, 3,   1,           'P',        'L',
                                         'A',  'I',        'N', [64] = 0x06, [70] = 0x10};
    static const uint8_t body[WIRE_BULK_CHUNK_BYTES - 1];
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    const int buffer_bytes = 4096;
    const int fd = socket(AF_UNIX, SOCK_STREAM, 0);
    (void)state;

    memcpy(address.sun_path, f->endpoints[0] + 6, sizeof(address.sun_path) - 1);
    assert_int_equal(setsockopt(fd, SOL_SOCKET, SO_SNDBUF, &buffer_bytes, sizeof(buffer_bytes)), 0);
    assert_int_equal(connect(fd, (const struct sockaddr *)&address, sizeof(address)), 0);
    assert_int_equal(send(fd, greeting, sizeof(greeting), MSG_NOSIGNAL), sizeof(greeting));
    assert_true(send(fd, body, sizeof(body), MSG_NOSIGNAL) < (ssize_t)RECORD_PART_BYTES);
    close(fd);
}

/* Checks one record as daemon/net/data/record.h describes it, with OpenSSL's own HKDF. */
static void expect_documented_record(const struct frame *frame, const struct data_connection *id,
                                     uint32_t sequence, bool payload)
{
    const int associated = BULK_HEADER_BYTES + (payload ? 16 : 32);
    uint8_t info[34] = "seqsync data key";
    uint8_t key[64];
    uint8_t tag[16];
    size_t key_bytes = sizeof(key);
    int length = 0;
    EVP_PKEY_CTX *kdf = EVP_PKEY_CTX_new_id(EVP_PKEY_HKDF, NULL);
    EVP_CIPHER_CTX *cipher = EVP_CIPHER_CTX_new();

    info[16] = id->stripe;
    info[17] = id->role;
    info[18] = (uint8_t)id->number;
    info[26] = (uint8_t)(1 + sequence / 65536);
    EVP_PKEY_derive_init(kdf);
    EVP_PKEY_CTX_set_hkdf_mode(kdf, EVP_PKEY_HKDEF_MODE_EXPAND_ONLY);
    EVP_PKEY_CTX_set_hkdf_md(kdf, EVP_sha512());
    EVP_PKEY_CTX_set1_hkdf_key(kdf, f->secrets[SENDER].bytes, WIRE_DATA_SECRET_BYTES);
    EVP_PKEY_CTX_add1_hkdf_info(kdf, info, sizeof(info));
    assert_int_equal(EVP_PKEY_derive(kdf, key, &key_bytes), 1);
    for (int i = 0; i < 4; i++) {
        key[43 - i] ^= (uint8_t)((2 * sequence + payload) >> (8 * i));
    }
    memcpy(tag, frame->header + associated, sizeof(tag));
    EVP_DecryptInit_ex(cipher, id->number % 2 != 0 ? EVP_chacha20_poly1305() : EVP_aes_128_gcm(),
                       NULL, key, key + 32);
    EVP_DecryptUpdate(cipher, NULL, &length, frame->header, associated);
    if (payload) {
        EVP_DecryptUpdate(cipher, f->frames[3].payload, &length, frame->payload, BYTES);
    }
    EVP_CIPHER_CTX_ctrl(cipher, EVP_CTRL_AEAD_SET_TAG, sizeof(tag), tag);
    assert_int_equal(EVP_DecryptFinal_ex(cipher, tag, &length), 1);
    EVP_CIPHER_CTX_free(cipher);
    EVP_PKEY_CTX_free(kdf);
}

static void messages_have_the_documented_format(void **state)
{
    static const struct data_connection ids[] = {{6, 3, DATA_FRAMES}, {9, 5, DATA_ACKS}};
    (void)state;

    for (size_t i = 0; i < 2; i++) {
        record_connect(&f->connections[0].state, &f->secrets[SENDER], &ids[i]);
        f->connections[0].state.sequence = 65535;
        for (uint32_t sequence = 65535; sequence <= 65536; sequence++) {
            expect_documented_record(seal(&f->frames[0], 0, 0), &ids[i], sequence, true);
            expect_documented_record(&f->frames[0], &ids[i], sequence, false);
        }
    }
}

static bool has_stripes(void *count)
{
    return f->bulk->peers[SENDER].stripes == *(const uint32_t *)count;
}

/* A heartbeat is an acknowledgement whose effect can be seen: the sender's number of stripes. */
static void altered_and_replayed_acknowledgements_have_no_effect(void **state)
{
    uint8_t beats[3][BULK_ACK_BYTES + RECORD_TRAILER_BYTES];
    (void)state;

    assert_true(dial(0, SENDER, &f->secrets[SENDER], 2));
    record_connect(&f->connections[1].state, &f->secrets[SENDER],
                   &(struct data_connection){.number = 2, .role = DATA_ACKS});
    for (uint32_t i = 0; i < 3; i++) {
        struct bulk_ack beat = {
            .incarnation = 100 + SENDER, .cumulative = 5 + i, .node = SENDER, .part = 1};
        beat.checksum = bulk_ack_checksum(&beat);
        bulk_ack_encode(&beat, beats[i]);
        assert_true(record_seal(&f->connections[1].state, beats[i], BULK_ACK_BYTES, NULL, NULL, 0));
    }
    beats[2][sizeof(beats[2]) - 1] ^= 1;
    zmq_send(f->connections[0].socket, beats[0], sizeof(beats[0]), 0);
    zmq_send(f->connections[0].socket, beats[1], sizeof(beats[1]), 0);
    assert_true(proc_wait_until(has_stripes, &(uint32_t){6}, SOON_MS));
    for (uint32_t i = 0; i < 3; i += 2) {
        uint64_t seen = frames_seen();
        zmq_send(f->connections[0].socket, beats[i], sizeof(beats[i]), 0);
        assert_true(proc_wait_until(has_seen_more, &seen, SOON_MS));
        assert_true(has_stripes(&(uint32_t){6}));
    }
}

static void the_key_changes_before_its_limit(void **state)
{
    (void)state;
    assert_true(dial(0, SENDER, &f->secrets[SENDER], 2));
    f->connections[0].state.sequence = RECORD_EPOCH_MESSAGES - 1;
    assert_true(is_taken(0, seal(&f->frames[0], 0, 0)));
    assert_true(is_taken(0, seal(&f->frames[1], 0, 1)));
    expect_whole();
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(no_altered_byte_is_used_with_aes, setup, teardown),
        cmocka_unit_test_setup_teardown(no_altered_byte_is_used_with_chacha, setup, teardown),
        cmocka_unit_test_setup_teardown(replayed_and_reordered_frames_are_dropped_and_sent_again,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(foreign_frames_and_old_secrets_are_refused, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(a_password_admits_once_and_strangers_displace_nobody, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(a_connection_without_a_password_pins_little_memory, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(messages_have_the_documented_format, setup, teardown),
        cmocka_unit_test_setup_teardown(altered_and_replayed_acknowledgements_have_no_effect, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(the_key_changes_before_its_limit, setup, teardown),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
