/*
 * Backward over one tile (FlashAttention-2, algorithm 2): for each head and block of keys, over the
 * blocks of queries, with P computed again from the scores and lse. dK and dV of the block of keys
 * are summed in scratch and added once per head; dQ is added in place. Query heads that share a K/V
 * head add to its gradients one after the other.
 *
 * A task is one head and one block of keys. Threads take tasks in a fixed order, and a task adds to
 * a block of dQ, or to dK and dV, only after all earlier tasks have added theirs. Each sum
 * therefore has the same order for any number of threads. The earliest running task never waits, so
 * the waits need no deadline.
 */
#include "client/attention/tile.h"

#include <math.h>
#include <pthread.h>
#include <string.h>

#include "client/attention/pool.h"

struct backward {
    struct tile_pass pass;
    int64_t dk_stride;
    int64_t dv_stride;
    int32_t threads;
    pthread_mutex_t lock; /* guards the rest, and what a task shows to the others */
    int64_t taken;
    struct task *running; /* latest first */
};

/* What one thread works on. */
struct task {
    struct backward *backward;
    struct scratch scratch;
    struct tile_head head;
    int64_t begin; /* keys */
    int64_t end;
    int64_t q_left; /* it will not add to dQ of this block of queries or a later one */
    struct task *earlier;
    struct task *awaited;
    pthread_cond_t woken;
};

/* ---- the order of additions ---- */

#define KEY_GRADIENTS (-1) /* in place of a block of queries: dK and dV */

static void backward_lock(struct backward *backward)
{
    if (backward->threads > 1) {
        pthread_mutex_lock(&backward->lock);
    }
}

static void backward_unlock(struct backward *backward)
{
    if (backward->threads > 1) {
        pthread_mutex_unlock(&backward->lock);
    }
}

/* An earlier task that has yet to add to the same @target as @task, or NULL. */
static struct task *task_ahead(const struct task *task, int64_t target)
{
    for (struct task *other = task->earlier; other; other = other->earlier) {
        if (target == KEY_GRADIENTS
                ? other->head.index_kv == task->head.index_kv && other->begin == task->begin
                : other->head.index == task->head.index && other->q_left > target) {
            return other;
        }
    }
    return NULL;
}

static void task_wait(struct task *task, int64_t target)
{
    backward_lock(task->backward);
    while ((task->awaited = task_ahead(task, target))) {
        pthread_cond_wait(&task->woken, &task->backward->lock);
    }
    backward_unlock(task->backward);
}

static void task_wake_waiters(const struct task *task)
{
    for (struct task *other = task->backward->running; other != task; other = other->earlier) {
        if (other->awaited == task) {
            pthread_cond_signal(&other->woken);
        }
    }
}

static void task_advance(struct task *task, int64_t q_left)
{
    backward_lock(task->backward);
    task->q_left = q_left;
    task_wake_waiters(task);
    backward_unlock(task->backward);
}

/*
 * Takes the next task; false if none is left. Heads are taken in batches of one for each thread,
 * and within a batch block by block, so that tasks that run together rarely share a head.
 */
static bool task_take(struct task *task)
{
    struct backward *backward = task->backward;
    const struct tile_pass *pass = &backward->pass;

    backward_lock(backward);
    const bool found = backward->taken < pass->heads * pass->blocks_k;
    if (found) {
        const int64_t first =
            backward->taken / pass->blocks_k / backward->threads * backward->threads;
        const int64_t heads = min_i64(backward->threads, pass->heads - first);
        const int64_t index = backward->taken++ - first * pass->blocks_k;

        task->head = tile_pass_head(pass, (int32_t)(first + index % heads));
        task->begin = index / heads * pass->size_k;
        task->end = min_i64(task->begin + pass->size_k, pass->tile->k_count);
        task->q_left = pass->blocks_q;
        task->earlier = backward->running;
        backward->running = task;
    }
    backward_unlock(backward);
    return found;
}

static void task_finish(struct task *task)
{
    struct task **link = &task->backward->running;

    backward_lock(task->backward);
    task_wake_waiters(task);
    while (*link != task) {
        link = &(*link)->earlier;
    }
    *link = task->earlier;
    backward_unlock(task->backward);
}

/* ---- the work of a task ---- */

/* A row with lse -INFINITY saw no key anywhere: an infinite shift makes its weights 0. */
static void load_rows(const struct task *task, const struct block *block)
{
    const struct tile_pass *pass = &task->backward->pass;
    const struct scratch *scratch = &task->scratch;

    for (int32_t r = 0; r < block->rows; r++) {
        int64_t at = (pass->tile->q_row + block->rect.q_begin + r) * pass->heads + task->head.index;
        float lse = pass->operands.lse[at];

        scratch->row_max[r] = lse == -INFINITY ? INFINITY : (float)((double)lse * M_LOG2E);
        scratch->row_sum[r] = pass->operands.delta[at];
    }
    block_pack(scratch, scratch->q, &task->head.q, block->rect.q_begin, block->rect.q_end);
    block_pack(scratch, scratch->d_o, &task->head.d_o, block->rect.q_begin, block->rect.q_end);
}

/* The block of the task's keys with the @index-th block of queries. */
static void backward_block(struct task *task, const struct block *block, int64_t index)
{
    const struct tile_pass *pass = &task->backward->pass;
    const struct seqsync_attention *attention = pass->attention;
    const struct scratch *scratch = &task->scratch;
    const int32_t dim = attention->head_dim;
    const int32_t value_dim = attention->value_dim;
    const int64_t column = block->rect.k_begin - task->begin;
    const int64_t stride = pass->operands.q_stride;
    const struct score_block scores = block_view(scratch, block);
    const struct score_options options = tile_pass_options(pass, task->head.index, block);
    float *dq = pass->operands.dq + (pass->tile->q_row + block->rect.q_begin) * stride +
                (int64_t)task->head.index * dim;

    load_rows(task, block);
    block_scores(scratch, block, attention->scale_log2, scratch->q, scratch->k_t + column, dim,
                 scratch->scores);
    block_scores(scratch, block, pass->keep_scale, scratch->d_o, scratch->v_t + column, value_dim,
                 scratch->d_scores);
    if (options.cap != 0 || options.slope != 0 || options.drop_below > 0) {
        scratch->kernels->options_gradient(&scores, &options, scratch->d_scores, scratch->row_max,
                                           scratch->row_sum);
    } else {
        scratch->kernels->softmax_gradient(&scores, scratch->d_scores, scratch->row_max,
                                           scratch->row_sum);
    }
    block_add_transposed(scratch, block, pass->keep_scale, scratch->scores, scratch->d_o, value_dim,
                         scratch->d_v + column * value_dim);
    block_add_transposed(scratch, block, attention->scale, scratch->d_scores, scratch->q, dim,
                         scratch->d_k + column * dim);
    task_wait(task, index);
    block_add(scratch, block, attention->scale, scratch->d_scores,
              scratch->k + column * scratch_pitch(scratch, dim), dim, dq, stride);
    task_advance(task, index);
}

static void add_rows(const struct task *task, float *to, int64_t stride, const float *rows,
                     int64_t width)
{
    to += task->begin * stride + task->head.index_kv * width;
    for (int64_t r = 0; r < task->end - task->begin; r++) {
        task->scratch.kernels->blend(to + r * stride, 1.0f, rows + r * width, 1.0f, width);
    }
}

/*
 * The last queries come first. Under a causal mask or a window, the next task of the head then
 * starts with queries that this one does first or never, and need not wait.
 */
static void task_run(struct task *task)
{
    const struct backward *backward = task->backward;
    const struct tile_pass *pass = &backward->pass;
    const struct scratch *scratch = &task->scratch;
    const size_t keys = (size_t)(task->end - task->begin);
    struct band_rect seen = {0, pass->tile->q_count, task->begin, task->end};

    if (!band_trim(&pass->band, &seen)) {
        return;
    }
    const int64_t last = (seen.q_end - 1) / pass->size_q;

    task_advance(task, last + 1);
    block_pack_transposed(scratch, scratch->k, scratch->k_t, &task->head.k, task->begin, task->end);
    block_pack_transposed(scratch, scratch->v, scratch->v_t, &task->head.v, task->begin, task->end);
    memset(scratch->d_k, 0, keys * (size_t)task->head.k.width * sizeof(float));
    memset(scratch->d_v, 0, keys * (size_t)task->head.v.width * sizeof(float));
    for (int64_t index = last; index >= seen.q_begin / pass->size_q; index--) {
        struct band_rect rect = {index * pass->size_q,
                                 min_i64((index + 1) * pass->size_q, seen.q_end), task->begin,
                                 task->end};
        struct block block;

        if (block_init(&block, scratch, &pass->band, &rect)) {
            backward_block(task, &block, index);
        }
    }
    task_wait(task, KEY_GRADIENTS);
    add_rows(task, pass->operands.dk, backward->dk_stride, scratch->d_k, task->head.k.width);
    add_rows(task, pass->operands.dv, backward->dv_stride, scratch->d_v, task->head.v.width);
}

static void backward_work(void *shared, void *memory)
{
    struct task task = {.backward = shared, .woken = PTHREAD_COND_INITIALIZER};

    (void)scratch_init(&task.scratch, task.backward->pass.attention, memory);
    while (task_take(&task)) {
        task_run(&task);
        task_finish(&task);
    }
    pthread_cond_destroy(&task.woken);
}

static int backward_run(const char *function, const struct seqsync_attention *attention,
                        const struct seqsync_tile *tile,
                        const struct seqsync_attention_operands *of, int64_t dk_stride,
                        int64_t dv_stride)
{
    struct backward backward = {
        .dk_stride = dk_stride, .dv_stride = dv_stride, .lock = PTHREAD_MUTEX_INITIALIZER};
    int r = tile_pass_init(function, attention, tile, of, &backward.pass);

    r = r < 0 ? r
              : POINTERS_CHECK(function, "q k v d_o lse delta dq dk dv", of->q, of->k, of->v,
                               of->d_o, of->lse, of->delta, of->dq, of->dk, of->dv);
    if (r < 0) {
        return r;
    }
    backward.threads =
        tile_pass_threads(&backward.pass, backward.pass.heads * backward.pass.blocks_k,
                          /* products= */ 5);
    pool_run(backward.threads, backward_work, &backward, attention->memory,
             attention->memory_bytes);
    pthread_mutex_destroy(&backward.lock);
    return SEQSYNC_OK;
}

int seqsync_attention_backward_operands(struct seqsync_attention *attention,
                                        const struct seqsync_tile *tile,
                                        const struct seqsync_attention_operands *operands)
{
    struct seqsync_attention_operands own = {0};
    const int r = operands_read(__func__, attention, operands, &own);

    return r < 0 ? r : backward_run(__func__, attention, tile, &own, own.k_stride, own.v_stride);
}

int seqsync_attention_backward_tile(struct seqsync_attention *attention,
                                    const struct seqsync_tile *tile, const float *q,
                                    int64_t q_stride, const float *k, const float *v,
                                    int64_t kv_stride, const float *d_o, const float *lse,
                                    const float *delta, float *dq, float *dk, float *dv,
                                    int64_t dkv_stride)
{
    const struct seqsync_attention_operands operands = {.q = q,
                                                        .k = k,
                                                        .v = v,
                                                        .d_o = d_o,
                                                        .lse = (float *)lse, /* only read */
                                                        .delta = delta,
                                                        .dq = dq,
                                                        .dk = dk,
                                                        .dv = dv,
                                                        .q_stride = q_stride,
                                                        .k_stride = kv_stride,
                                                        .v_stride = kv_stride,
                                                        .o_stride = q_stride};
    int r = f32_check(__func__, attention, q_stride, kv_stride);

    r = r < 0 ? r
              : stride_check(__func__, "dkv_stride", dkv_stride, attention->heads_kv,
                             attention_widest(attention));
    return r < 0 ? r : backward_run(__func__, attention, tile, &operands, dkv_stride, dkv_stride);
}
