/*
 * Collectives over all ranks of the job, or any group of them, on any nodes: all-reduce,
 * reduce-scatter, all-gather, all-to-all, broadcast, barrier; blocking, or begun now and waited for
 * later. They need no step around them, but seqsync_session_register() (exchange.h) before the
 * first one, which who exchanges nothing gives NULL, 0, NULL, 0. Gradients go through buckets,
 * which cost one write less per rank.
 *
 * Groups cost no set-up: name the ranks in the call. The k-th collective that a rank begins over a
 * group is the k-th that every other member begins over the same group; collectives over different
 * groups may come in different orders on different ranks. Members that differ in what they call, in
 * type, operation, root or counts, end the job with INVALID and a text that names them; who does
 * not come is named at the job's step timeout (session.h), a member that dies at once.
 *
 * Reductions take the ranks in ascending order: equal bits on all ranks and on every repetition.
 * f32 is accumulated in f64, bf16 and f16 in f32, and rounded once; f64 is plain; integers are
 * exact, and a SEQSYNC_SUM that does not fit ends the job with INVALID. NaN and infinity pass.
 * enum seqsync_op (types.h) lists the types that each of the other operations takes.
 *
 * Over several nodes each node's ranks are added first, so that each node sends one sum, whatever
 * the number of its ranks; and then the nodes' sums, in the order of their first ranks. What lies
 * between is f32 for f32, bf16 and f16, and the type itself for others. So f32 is rounded twice,
 * and the last bit of a sum of floats may depend on which ranks share a node. It does not if no two
 * of them do: then the bits are those of one node. Integers must not overflow in a node's sum
 * either.
 * (seqsync_all_reduce() of few bytes takes the ranks one by one, wherever they are.)
 *
 * Memory. What lies in a shared buffer (seqsync_buffer_create()) of this session is read and
 * written in place by the daemon, straight between the ranks' buffers: no other pass over the data.
 * Any other memory is copied through a buffer that the session keeps: in at the beginning, out when
 * the wait returns. Source and destination may be the same only in an all-reduce; else they must
 * have no element in common. Between begin and wait the caller must not write the source, nor touch
 * the destination. Counts, offsets and strides are in elements; any count may be 0 (its memory may
 * then be NULL), and a rank gives and takes at most 2^36 in one collective.
 *
 * To consume a result before it has arrived is impossible if begin is given no destination (NULL):
 * the result then comes into being with the wait, as a buffer that the caller owns.
 *
 * Between nodes data go in pieces, through memory of the daemons that is charged to the user like
 * buffers: for each collective under way at most 12 MiB on each of two nodes, 68 MiB on each of
 * many. For want of it the job ends with NO_CAPACITY. Once all members have begun, the data must
 * have come within the step timeout.
 *
 * Errors are those of every collective call (session.h), and INVALID; a wrong argument that shows
 * by itself changes nothing. NO_CAPACITY and NO_MEMORY, for want of a buffer to copy through, are
 * of the call only. Thread: that of the session.
 */
#ifndef SEQSYNC_COLLECTIVE_H
#define SEQSYNC_COLLECTIVE_H

#include <seqsync/exchange.h>
#include <seqsync/session.h>

#ifdef __cplusplus
extern "C" {
#endif

#define SEQSYNC_ALL_REDUCE_BYTES_MAX 16384
#define SEQSYNC_COLLECTIVES_MAX 16 /* begun and not waited for, of a session */
#define SEQSYNC_TRANSFERS_MAX 112  /* sends and receives, in addition to these */
#define SEQSYNC_TAG_MAX ((UINT64_C(1) << 62) - 1)
#define SEQSYNC_VIEW_DIMS 3

/* Ranks, ascending, this one among them. Borrowed during a call. NULL in its place: all ranks. */
struct seqsync_group {
    const int32_t *ranks;
    int32_t count; /* >= 1 */
};

/*
 * Elements of an array that are not side by side, in the order in which they travel:
 * offset + i * stride[0] + j * stride[1] + k * stride[2], k the fastest. No field is negative, and
 * views that are written to name no element twice, neither one by itself nor two together.
 */
struct seqsync_view {
    int64_t offset;
    int64_t count[SEQSYNC_VIEW_DIMS]; /* 0 anywhere = no elements */
    int64_t stride[SEQSYNC_VIEW_DIMS];
};

/* @count elements from @offset on, side by side. */
struct seqsync_view seqsync_view_range(int64_t offset, int64_t count);

/*
 * Entries [first, first + count) of axis @axis of a row-major array of @dims >= 1 axes: heads of
 * [tokens, heads, dim], frames of [frames, places, channels]. Anything out of range gives a view
 * that every collective refuses.
 */
struct seqsync_view seqsync_view_axis(const int64_t *shape, int dims, int axis, int64_t first,
                                      int64_t count);

/* Something begun; the session's. Ended by seqsync_collective_wait(), or with the session. */
struct seqsync_collective;

/*
 * Returns when the result is there and the source may be written again; @collective is gone then,
 * also on failure. @ret_buffer: NULL, unless begin was given no destination: then the result, from
 * its first element on, which the caller frees; NULL there if it has no elements. INVALID: it has
 * been waited for already, or its session is closed; that affects no other collective.
 */
int seqsync_collective_wait(struct seqsync_collective *collective,
                            struct seqsync_buffer **ret_buffer);

/* 1 if the wait would not block, also because the job has ended or @collective has been waited for;
 * 0 if it might. Looks at memory only, in which nothing tells that the daemon was killed: so wait
 * at some time, whatever it says.
 */
int seqsync_collective_test(const struct seqsync_collective *collective);

/*
 * Sleeps until any collective, send or receive of the session finishes, at most @timeout_ms; it may
 * return early. @seen is the previous return value, 0 at first: if one has finished since then, the
 * call returns at once. Unlike all other calls, it may run while another thread uses the session,
 * but not while that closes it. A progress thread calls it, then seqsync_collective_test() for each
 * pending operation, and seqsync_collective_check() if none has finished.
 */
uint32_t seqsync_collective_sleep(const struct seqsync_session *session, uint32_t seen,
                                  uint32_t timeout_ms);

/* Returns the job's error, DAEMON_LOST included, or 0 while the job runs. Does not wait. */
int seqsync_collective_check(struct seqsync_session *session);

/*
 * Sets the tag, 0 to SEQSYNC_TAG_MAX, of the collectives over groups that this session begins from
 * now on; it is 0 at first. Collectives match only if group and tag are equal, so two communicators
 * over the same ranks may begin theirs in different orders on different ranks.
 */
int seqsync_collective_tag(struct seqsync_session *session, uint64_t tag);

/*
 * All-reduce over all ranks, in place, and the quick way for few bytes. INVALID: ranks differ in
 * count, type or operation; the text names them and their counts, whichever way their calls go.
 *
 * If all ranks of the job are on one node, up to SEQSYNC_ALL_REDUCE_BYTES_MAX bytes of f32, f64 and
 * i64 are reduced in shared memory, without the daemon, in microseconds. The daemon is asked if
 * ranks differ in what they call, if one of them comes more than 50 ms after the first, and always
 * if the job has several nodes: it knows the deadlines, and who is missing. Which way a collective
 * went shows in short_collectives of seqsync_session_counters(), and nowhere else. More bytes, and
 * the other types, and operations beyond SEQSYNC_MAX, go the way of seqsync_all_reduce_begin().
 *
 * On several nodes, each rank's few bytes go to the node that conducts: the fewest messages, and
 * the bits of one node. So there they are few only while those of all ranks together are 256 KiB at
 * most, which is 256 bytes each of 1,024 ranks. What is more counts among SEQSYNC_COLLECTIVES_MAX,
 * and is added node by node, as said above.
 */
int seqsync_all_reduce(struct seqsync_session *session, void *values, size_t count,
                       enum seqsync_dtype dtype, enum seqsync_op op);

/* Returns when every rank has called it, on any number of nodes. INVALID if another calls something
 * else in its place (the text names it). */
int seqsync_barrier(struct seqsync_session *session);

/* --- begin: *ret is to be waited for; INVALID also: SEQSYNC_COLLECTIVES_MAX are under way --- */

/* to[i] = from[i] of all members, reduced; i < count. @from == @to is legal. */
int seqsync_all_reduce_begin(struct seqsync_session *session, const struct seqsync_group *group,
                             const void *from, void *to, int64_t count, enum seqsync_dtype dtype,
                             enum seqsync_op op, struct seqsync_collective **ret);

/*
 * Sums @count @values of f32, bf16 or f16 in place, and encodes what travels between nodes as
 * @wire, which is SEQSYNC_WIRE_BF16 or SEQSYNC_WIRE_INT8 on all members. Each node's sum is rounded
 * to that format, and so is the result. All members get equal bits. If they are on one node,
 * nothing is encoded. A NaN or an infinity reaches all members; in int8, its 64 values become NaN.
 *
 * @residual is for error feedback: NULL, or @count floats in a shared buffer, which are 0 at first.
 * It is added to the node's sum, and is then replaced by the node's error of rounding. Only that of
 * the node's first member is used. Pass it again with the next sum of the same gradients, and clear
 * it if you skip a step.
 *
 * Each node is also charged for its encoded share of the result. Errors are those of
 * seqsync_coded_sum_check() too.
 */
int seqsync_coded_sum_begin(struct seqsync_session *session, const struct seqsync_group *group,
                            void *values, float *residual, int64_t count, enum seqsync_dtype dtype,
                            enum seqsync_wire wire, struct seqsync_collective **ret);

/*
 * Returns 0 if this job can have encoded sums. Not collective, and the job goes on after an error.
 * INVALID: the job has more nodes than direct-nodes in seqsync.conf(5) allows, which is 16 by
 * default.
 */
int seqsync_coded_sum_check(struct seqsync_session *session);

/*
 * @from holds counts[0] + counts[1] + ... elements, the same number on all members; the m-th member
 * of the group gets the m-th run of counts[m] elements, reduced over all of them.
 */
int seqsync_reduce_scatter_begin(struct seqsync_session *session, const struct seqsync_group *group,
                                 const void *from, void *to, const int64_t *counts,
                                 enum seqsync_dtype dtype, enum seqsync_op op,
                                 struct seqsync_collective **ret);

/*
 * The m-th member gives counts[m] elements, side by side; all of them get those of all. They come
 * to @to_views[m] of @to, or one after another if @to_views is NULL: views gather along an axis
 * that is not the first, too.
 */
int seqsync_all_gather_begin(struct seqsync_session *session, const struct seqsync_group *group,
                             const void *from, void *to, const int64_t *counts,
                             const struct seqsync_view *to_views, enum seqsync_dtype dtype,
                             struct seqsync_collective **ret);

/*
 * @from_views[m] of @from goes to the m-th member, and @to_views[m] of @to comes from it, element
 * by element in the views' order: both must have as many. A switch of heads and sequence,
 *
 *     from [own tokens, heads, dim]    from_views[m] = seqsync_view_axis(shape, 3, 1, m's heads)
 *     to   [tokens, own heads, dim]    to_views[m]   = seqsync_view_axis(shape, 3, 0, m's tokens)
 *
 * needs no packing; the views exchanged, it is its own inverse.
 */
int seqsync_all_to_all_begin(struct seqsync_session *session, const struct seqsync_group *group,
                             const void *from, const struct seqsync_view *from_views, void *to,
                             const struct seqsync_view *to_views, enum seqsync_dtype dtype,
                             struct seqsync_collective **ret);

/* @data of rank @root comes to @data of all other members. Not NULL unless @count is 0. */
int seqsync_broadcast_begin(struct seqsync_session *session, const struct seqsync_group *group,
                            int32_t root, void *data, int64_t count, enum seqsync_dtype dtype,
                            struct seqsync_collective **ret);

/* Done when all members have begun it. */
int seqsync_barrier_begin(struct seqsync_session *session, const struct seqsync_group *group,
                          struct seqsync_collective **ret);

/*
 * Sends @count elements to rank @peer, or receives them from it. The k-th send from one rank to
 * another with @tag (0 to SEQSYNC_TAG_MAX) matches the k-th receive with that tag. Other tags, the
 * opposite direction and collectives are independent, so both ranks may begin their sends first.
 * A send finishes only after its receive has begun. Different counts or types end the job with
 * INVALID. INVALID also: @peer is this rank; SEQSYNC_TRANSFERS_MAX are under way.
 */
int seqsync_send_begin(struct seqsync_session *session, int32_t peer, uint64_t tag,
                       const void *data, int64_t count, enum seqsync_dtype dtype,
                       struct seqsync_collective **ret);
int seqsync_receive_begin(struct seqsync_session *session, int32_t peer, uint64_t tag, void *data,
                          int64_t count, enum seqsync_dtype dtype, struct seqsync_collective **ret);

/* --- the collectives above, begun and waited for; @to must be given --- */

int seqsync_all_reduce_among(struct seqsync_session *session, const struct seqsync_group *group,
                             const void *from, void *to, int64_t count, enum seqsync_dtype dtype,
                             enum seqsync_op op);
int seqsync_reduce_scatter(struct seqsync_session *session, const struct seqsync_group *group,
                           const void *from, void *to, const int64_t *counts,
                           enum seqsync_dtype dtype, enum seqsync_op op);
int seqsync_all_gather(struct seqsync_session *session, const struct seqsync_group *group,
                       const void *from, void *to, const int64_t *counts,
                       const struct seqsync_view *to_views, enum seqsync_dtype dtype);
int seqsync_all_to_all(struct seqsync_session *session, const struct seqsync_group *group,
                       const void *from, const struct seqsync_view *from_views, void *to,
                       const struct seqsync_view *to_views, enum seqsync_dtype dtype);
int seqsync_broadcast(struct seqsync_session *session, const struct seqsync_group *group,
                      int32_t root, void *data, int64_t count, enum seqsync_dtype dtype);
int seqsync_barrier_among(struct seqsync_session *session, const struct seqsync_group *group);

#ifdef __cplusplus
}
#endif
#endif
