/*
 * Halos: the rows just before and after each chunk of this rank, from those who hold them, for
 * layers that look a few tokens around them, such as convolutions along the sequence.
 *
 * A halo is an exchange with a window (exchange.h), which says how many rows before and after a
 * token are wanted. A row has
 *
 *     width = 2 x heads_kv x head_dim  f32
 *
 * (an odd width is one more). For a causal convolution of 4 taps over 512 channels:
 *
 *     {.space = SEQSYNC_SPACE_TOKENS_2, .heads_kv = 1, .head_dim = 256, .window_left = 3}
 *
 * Order within a step, for each such exchange:
 *
 *   forward   halo_publish the own rows; halo_wait gives them with their halos; convolve
 *
 *   backward  halo_return the gradient of rows and halos: what belongs to others leaves;
 *             halo_return_wait completes the gradient of the own rows
 *
 * A halo may be a transient f32 layer (layer.h). Release it after halo_wait and after
 * halo_return_wait; halo_return needs no second halo_publish.
 *
 * Padded rows. The i-th chunk has window_left + count + window_right of them, chunk after chunk, so
 * that it begins at row chunk.row + i * (window_left + window_right), and its first own token is
 * window_left behind that. Rows before the first token of a sequence and after its last are zero,
 * and their gradient goes nowhere: nothing passes from one sequence to the next. A convolution
 * without padding over each chunk's rows gives the chunk's outputs, the same at any number of
 * ranks.
 *
 * Only halos travel, once to each node that needs them; gradients for one holder are summed in the
 * node before they leave it, in a fixed order.
 */
#ifndef SEQSYNC_HALO_H
#define SEQSYNC_HALO_H

#include <seqsync/exchange.h>

#ifdef __cplusplus
extern "C" {
#endif

/* Padded rows of this rank: those of its chunks and window_left + window_right for each chunk.
 * INVALID, as below also: @exchange has no window. */
int seqsync_halo_rows(struct seqsync_step *step, uint32_t exchange, int64_t *ret);

/* Copies @rows, [seqsync_step_rows(TOKENS)][width], and lets others read them. As
 * seqsync_kv_publish(). */
int seqsync_halo_publish(struct seqsync_step *step, uint32_t exchange, const float *rows);

/* Waits for the halos, and writes @padded, [seqsync_halo_rows()][width]. The own rows must be
 * published. As seqsync_kv_wait(). */
int seqsync_halo_wait(struct seqsync_step *step, uint32_t exchange, float *padded);

/*
 * Takes the gradient of what halo_wait gave: hands in what belongs to others, and writes to @rows,
 * [seqsync_step_rows(TOKENS)][width], what this rank found for its own. As seqsync_return_buffer()
 * and _publish().
 */
int seqsync_halo_return(struct seqsync_step *step, uint32_t exchange, const float *padded,
                        float *rows);

/* Waits for what other ranks found for this rank's rows and adds it to @rows. As
 * seqsync_return_wait(). */
int seqsync_halo_return_wait(struct seqsync_step *step, uint32_t exchange, float *rows);

#ifdef __cplusplus
}
#endif
#endif
