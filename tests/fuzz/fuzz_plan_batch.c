/*
 * Any bytes as the batch of `seqctl plan`: refused with a reason, or sequences that are in their
 * limits. The same bytes are then read as the model file.
 */
#include "fuzz.h"

#include "client/ctl/plan/plan_known.h"

#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

static struct plan_batch batch;
static struct plan_known known;

static void check_sequence(const struct seqsync_sequence *sequence)
{
    fuzz_require(sequence->tokens >= 1);
    /* Those of frames and of text, each within the limit; their sum is the planner's to refuse. */
    fuzz_require(sequence->tokens <= 2 * (int64_t)SEQSYNC_TOKENS_MAX);
    fuzz_require(sequence->context_tokens >= 0 && sequence->context_tokens <= SEQSYNC_TOKENS_MAX);
    fuzz_require(sequence->mask >= SEQSYNC_MASK_FULL && sequence->mask <= SEQSYNC_MASK_LAST);
    if (sequence->mask == SEQSYNC_MASK_RECTANGLES) {
        fuzz_require(sequence->first_rectangle >= 0 && sequence->rectangle_count >= 1 &&
                     sequence->first_rectangle + sequence->rectangle_count <=
                         batch.rectangle_count);
        return;
    }
    /* Of blocks these are the prefix and the length of a block. */
    fuzz_require(sequence->window_left >= 0 && sequence->window_left <= SEQSYNC_TOKENS_MAX);
    fuzz_require(sequence->window_right >= (sequence->mask == SEQSYNC_MASK_BLOCKS ||
                                            sequence->mask == SEQSYNC_MASK_SPATIAL) &&
                 sequence->window_right <= SEQSYNC_TOKENS_MAX);
}

int LLVMFuzzerTestOneInput(const uint8_t *bytes, size_t length)
{
    struct error error = {0};
    char path[64];
    const int fd = memfd_create("batch", MFD_CLOEXEC);

    fuzz_require(fd >= 0);
    fuzz_require(length == 0 || write(fd, bytes, length) == (ssize_t)length);
    snprintf(path, sizeof(path), "/proc/self/fd/%d", fd);
    const struct ctl ctl = {.quiet = true,
                            .plan = {.batch = path,
                                     .model = path,
                                     .compression = length % 2 ? "3.4,16,16" : NULL,
                                     .ranks = 32}};
    const int status = plan_batch_read(&batch, &ctl, &error);
    fuzz_require(batch.count <= SEQSYNC_SEQUENCES_MAX);
    if (status == EX_OK) {
        fuzz_require(batch.count >= 1);
        for (uint32_t i = 0; i < batch.count; i++) {
            check_sequence(&batch.sequences[i]);
        }
    } else {
        fuzz_require(status == EX_DATAERR && error.exit_status == EX_DATAERR);
    }
    const int model_status = plan_known_read(&known, &ctl, &batch, &error);
    fuzz_require(model_status == EX_OK || model_status == EX_DATAERR);
    plan_known_deinit(&known);
    close(fd);
    return 0;
}
