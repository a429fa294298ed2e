/* What the modes of api_worker share. A failed call or check prints why and exits. */
#ifndef SEQSYNC_TESTS_INTEGRATION_API_WORKER_H
#define SEQSYNC_TESTS_INTEGRATION_API_WORKER_H

#include <seqsync/attention.h>
#include <seqsync/collective.h>
#include <seqsync/layer.h>
#include <seqsync/loan.h>
#include <stdbool.h>

extern struct seqsync_session *session;

_Noreturn void die(const char *format, ...) __attribute__((format(printf, 1, 2)));

/* For a call of libseqsync, and for one of libseqsync-attention. */
void must(int status);
void must_attend(int status);

#define expect(condition)                                                                          \
    ((condition) ? (void)0 : die("%s:%d: not true: %s", __FILE__, __LINE__, #condition))

/* Zeroed; never NULL. */
void *allocate(int64_t count, size_t bytes);

/* The global indices of this rank's rows in @space, which the caller frees. */
int64_t *indices_of(const struct seqsync_step *step, enum seqsync_space space);

/* Test data in [-1, 1) that bf16 and f16 hold exactly. */
float datum(uint32_t tensor, int64_t token, int64_t column);

/* Element @i of an array of @dtype. put() is for the values of datum(). */
double get(const void *array, int64_t i, uint32_t dtype);
void put(void *array, int64_t i, uint32_t dtype, float value);

/* Fills @rows of a tensor with datum() of their tokens. */
struct rows {
    const int64_t *tokens;
    int64_t count;
};
void fill(void *to, uint32_t tensor, struct rows rows, int64_t width, int64_t stride,
          uint32_t dtype);

/* Writes K and V of a layer, tensors @tensor and @tensor + 1, and publishes them. */
void publish(struct seqsync_step *step, uint32_t layer, uint32_t tensor);

/* The modes, with the numbers that follow their names on the command line. */
void run_options(const int64_t *args);
void run_reuse(const int64_t *args);
void run_many(const int64_t *args);
void run_documents(const int64_t *args);
void run_memory(const int64_t *args);
void run_loaders(const int64_t *args);
void run_rounds(const int64_t *args);
void run_disorder(const int64_t *args);

#endif
