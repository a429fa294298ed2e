/*
 * The worker of test_parameters.c: parameter_worker SCENARIO. Prints "STATUS: error text" and exits
 * with 1 if a call fails, and exits with 4 if a result is wrong.
 */
#include <seqsync/collective.h>
#include <seqsync/gradient.h>
#include <seqsync/parameter.h>
#include <seqsync/plan.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define BUCKETS 7u
#define ODD_RANK 2 /* the one that misbehaves */

/* Every type, odd sizes, and one bucket that takes several broadcasts. */
static const struct seqsync_bucket_shape shapes[BUCKETS] = {
    {.elements = 3, .role = SEQSYNC_PARTIAL, .dtype = SEQSYNC_BF16},
    {.elements = 1, .role = SEQSYNC_PARTIAL, .dtype = SEQSYNC_F64},
    {.elements = 2200001, .role = SEQSYNC_PARTIAL, .dtype = SEQSYNC_F32},
    {.elements = 1001, .role = SEQSYNC_PARTIAL, .dtype = SEQSYNC_F16},
    {.elements = 77, .role = SEQSYNC_PARTIAL, .dtype = SEQSYNC_I64},
    {.elements = 5, .role = SEQSYNC_PARTIAL, .dtype = SEQSYNC_I32},
    {.elements = 300, .role = SEQSYNC_PARTIAL, .dtype = SEQSYNC_F32, .wire = SEQSYNC_WIRE_INT8},
};

static struct seqsync_session *session;
static int32_t rank, ranks;
static uint32_t bucket_count = BUCKETS;
static float *values[BUCKETS];

static void check(int r)
{
    if (r != 0) {
        printf("%s: %s\n", seqsync_status_name(r), seqsync_session_error(session));
        seqsync_session_close(session);
        exit(1);
    }
}

static void expect(bool condition, const char *what)
{
    if (!condition) {
        printf("rank %d: expected %s; %s\n", rank, what, seqsync_session_error(session));
        exit(4);
    }
}

static size_t bucket_bytes(uint32_t bucket)
{
    return shapes[bucket].elements * seqsync_dtype_bytes(shapes[bucket].dtype);
}

/* Arbitrary bits, so NaNs and subnormals occur. */
static uint8_t pattern(int32_t owner, uint32_t bucket, size_t at)
{
    return (uint8_t)((at + 1000 * (size_t)owner + 31 * bucket) * 0x9E3779B97F4A7C15u >> 56);
}

static int synchronize(int32_t root)
{
    for (uint32_t b = 0; b < bucket_count; b++) {
        const size_t bytes = bucket_bytes(b);
        for (size_t i = 0; i < bytes; i++) {
            ((uint8_t *)values[b])[i] = pattern(rank, b, i);
        }
        memset(seqsync_bucket_buffer(session, b), 1, bytes);
    }
    return rank == root ? seqsync_parameter_publish(session, (const float *const *)values)
                        : seqsync_parameter_pull(session, root, values);
}

static void synchronize_and_verify(int32_t root)
{
    check(synchronize(root));
    for (uint32_t b = 0; b < bucket_count; b++) {
        const uint8_t *gradient = seqsync_bucket_buffer(session, b);
        const size_t bytes = bucket_bytes(b);
        for (size_t i = 0; i < bytes; i++) {
            expect(((uint8_t *)values[b])[i] == pattern(root, b, i), "the root's bits");
            expect(gradient[i] == (rank != root), "only the root's gradient buffer to be cleared");
        }
    }
}

static void every_root(void)
{
    for (int32_t root = 0; root < ranks; root++) {
        synchronize_and_verify(root);
    }
}

static void around_steps(void)
{
    const struct seqsync_sequence sequence = {.tokens = 64, .mask = SEQSYNC_MASK_FULL};
    const struct seqsync_batch batch = {
        .size = sizeof(batch), .sequences = &sequence, .sequence_count = 1};
    struct seqsync_step *step;

    for (int32_t root = 0; root < 2; root++) {
        check(seqsync_step_begin(session, &batch, &step));
        expect(synchronize(root) == SEQSYNC_ERR_INVALID, "INVALID inside a step");
        check(seqsync_step_commit(step, NULL, NULL));
        synchronize_and_verify(root);
    }
}

/* Rank 0 has as many operations pending as a session may have; the others begin theirs later. */
static void among_pending_operations(void)
{
    struct seqsync_collective *pending[SEQSYNC_COLLECTIVES_MAX + SEQSYNC_TRANSFERS_MAX];
    int32_t data[SEQSYNC_COLLECTIVES_MAX + SEQSYNC_TRANSFERS_MAX];
    const int32_t count = SEQSYNC_COLLECTIVES_MAX + (rank < 2 ? SEQSYNC_TRANSFERS_MAX : 0);

    if (rank != 0) {
        check(seqsync_collective_tag(session, (uint64_t)rank - 1));
        synchronize_and_verify(0);
        check(seqsync_collective_tag(session, 0));
    }
    for (int32_t i = 0; i < count; i++) {
        data[i] = rank == 0 ? i : -1;
        if (i < SEQSYNC_COLLECTIVES_MAX) {
            check(seqsync_broadcast_begin(session, NULL, 0, &data[i], 1, SEQSYNC_I32, &pending[i]));
        } else if (rank == 0) {
            check(seqsync_send_begin(session, 1, 0, &data[i], 1, SEQSYNC_I32, &pending[i]));
        } else {
            check(seqsync_receive_begin(session, 0, 0, &data[i], 1, SEQSYNC_I32, &pending[i]));
        }
    }
    if (rank == 0) {
        synchronize_and_verify(0);
    }
    for (int32_t i = 0; i < count; i++) {
        check(seqsync_collective_wait(pending[i], NULL));
        expect(data[i] == i, "the value of a pending operation");
    }
}

/* One rank uses up its node's quota, and then frees just enough for the staging buffers. */
static void without_memory(void)
{
    struct seqsync_buffer *spare = NULL, *filler;

    if (rank == ODD_RANK) {
        check(seqsync_buffer_create(session, 69 << 20, &spare));
        for (size_t bytes = (size_t)128 << 20; bytes >= 4096;) {
            bytes /= seqsync_buffer_create(session, bytes, &filler) == 0 ? 1 : 2;
        }
    }
    synchronize_and_verify(0);
    synchronize_and_verify(ODD_RANK);
    seqsync_buffer_free(spare);
    synchronize_and_verify(0);
    synchronize_and_verify(ODD_RANK);
}

static void with_odd_rank(const char *scenario)
{
    if (rank != ODD_RANK) {
        check(synchronize(0));
    } else if (strcmp(scenario, "overlap") == 0) {
        values[1] = values[0] = values[2];
        check(synchronize(0));
    } else if (strstr(scenario, "other-root") != NULL) {
        check(synchronize(rank));
    } else if (strcmp(scenario, "barrier") == 0) {
        check(seqsync_barrier(session));
    } else if (strcmp(scenario, "absent") == 0) {
        /* Stays in the job, without a call that the daemon would see, until the job has ended. */
        while (seqsync_collective_check(session) == 0) {
            (void)seqsync_collective_sleep(session, 0, 50);
        }
        check(seqsync_collective_check(session));
    } else {
        expect(strcmp(scenario, "leave") == 0, "a known scenario");
    }
}

int main(int argc, char **argv)
{
    const struct seqsync_session_options options = {.size = sizeof(options)};
    static float storage[2300000];
    float *next = storage;

    if (argc != 2) {
        return 2;
    }
    const char *scenario = argv[1];
    bucket_count = strstr(scenario, "no-buckets") != NULL ? 0 : BUCKETS;
    check(seqsync_session_open(&options, &session));
    check(seqsync_session_register(session, NULL, 0, shapes, bucket_count));
    rank = seqsync_session_rank(session);
    ranks = seqsync_session_world_size(session);
    for (uint32_t b = bucket_count; b-- > 0;) {
        values[b] = next;
        const size_t floats = (bucket_bytes(b) + sizeof(float) - 1) / sizeof(float);
        next += floats;
    }
    if (strstr(scenario, "every-root") != NULL) {
        every_root();
    } else if (strcmp(scenario, "steps") == 0) {
        around_steps();
    } else if (strcmp(scenario, "pending") == 0) {
        among_pending_operations();
    } else if (strcmp(scenario, "quota") == 0) {
        without_memory();
    } else {
        with_odd_rank(scenario);
    }
    seqsync_session_close(session);
    return 0;
}
