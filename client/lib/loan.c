#include <seqsync/loan.h>

#include "client/lib/session_private.h"

#include <stdlib.h>

const struct seqsync_loan *seqsync_step_loans(const struct seqsync_step *step, uint32_t *ret_count)
{
    if (step == NULL || !step->open) {
        *ret_count = 0;
        return NULL;
    }
    const struct part *part = &step->part;
    uint32_t first = 0, end;

    while (first < part->loan_count && part->loans[first].from != part->rank) {
        first++;
    }
    for (end = first; end < part->loan_count && part->loans[end].from == part->rank;) {
        end++;
    }
    *ret_count = end - first;
    return part->loans + first;
}

int64_t seqsync_step_guests(const struct seqsync_step *step)
{
    int64_t rows = 0;

    for (uint32_t i = 0; step != NULL && i < step->part.loan_count; i++) {
        rows += step->part.loans[i].to == step->part.rank ? step->part.loans[i].count : 0;
    }
    return rows;
}

/* Everybody who lends or borrows, and this rank's rows of each. */
struct members {
    int32_t *ranks;
    struct seqsync_view *lent;   /* [count] */
    struct seqsync_view *guests; /* [count] */
    int32_t count;
    int64_t lent_rows; /* with all of them */
    int64_t guest_rows;
};

static void members_deinit(struct members *members)
{
    free(members->ranks);
    free(members->lent);
    free(members->guests);
}

/* What two ranks have to do with each other. */
struct shared {
    bool is_member; /* the other one is */
    int64_t lent;
    int64_t guests;
};

static int members_init(struct members *members, struct seqsync_step *step, int64_t width)
{
    const struct part *part = &step->part;
    const size_t ranks = (size_t)step->session->world_size;
    struct shared *shared = calloc(ranks, sizeof(*shared));

    *members = (struct members){.ranks = calloc(ranks, sizeof(*members->ranks)),
                                .lent = calloc(ranks, sizeof(*members->lent)),
                                .guests = calloc(ranks, sizeof(*members->guests))};
    if (shared == NULL || members->ranks == NULL || members->lent == NULL ||
        members->guests == NULL) {
        free(shared);
        return seqsync__fail(step->session, SEQSYNC_ERR_NO_MEMORY, "out of memory");
    }
    for (uint32_t i = 0; i < part->loan_count; i++) {
        const struct seqsync_loan *loan = &part->loans[i];
        if (loan->from < ranks && loan->to < ranks) {
            shared[loan->from].is_member = shared[loan->to].is_member = true;
            shared[loan->to].lent += loan->from == part->rank ? loan->count : 0;
            shared[loan->from].guests += loan->to == part->rank ? loan->count : 0;
        }
    }
    for (size_t rank = 0; rank < ranks; rank++) {
        const int32_t at = members->count;
        if (shared[rank].is_member) {
            members->ranks[at] = (int32_t)rank;
            members->lent[at] =
                seqsync_view_range(members->lent_rows * width, shared[rank].lent * width);
            members->guests[at] =
                seqsync_view_range(members->guest_rows * width, shared[rank].guests * width);
            members->count++;
            members->lent_rows += shared[rank].lent;
            members->guest_rows += shared[rank].guests;
        }
    }
    free(shared);
    return 0;
}

static int loan_begin(struct seqsync_step *step, const float *from, float *to, int64_t width,
                      bool is_return, struct seqsync_collective **ret)
{
    struct members members;
    int r = seqsync__step_check(step);

    if (r != 0) {
        return r;
    }
    if (width < 1 || width > INT32_MAX) {
        return seqsync__fail(step->session, SEQSYNC_ERR_INVALID,
                             "%s: width is %lld, but must be 1 to %d",
                             is_return ? "seqsync_loan_return_begin" : "seqsync_loan_begin",
                             (long long)width, INT32_MAX);
    }
    r = members_init(&members, step, width);
    if (r == 0) {
        const struct seqsync_group group = {.ranks = members.ranks, .count = members.count};
        r = seqsync_all_to_all_begin(step->session, &group, from,
                                     is_return ? members.guests : members.lent, to,
                                     is_return ? members.lent : members.guests, SEQSYNC_F32, ret);
    }
    if (r == 0) {
        const int64_t rows = is_return ? members.lent_rows : members.guest_rows;
        step->query_bytes += (uint64_t)(rows * width) * sizeof(float);
    }
    members_deinit(&members);
    return r;
}

int seqsync_loan_begin(struct seqsync_step *step, const float *lent, float *guests, int64_t width,
                       struct seqsync_collective **ret)
{
    return loan_begin(step, lent, guests, width, /* is_return= */ false, ret);
}

int seqsync_loan_return_begin(struct seqsync_step *step, const float *guests, float *lent,
                              int64_t width, struct seqsync_collective **ret)
{
    return loan_begin(step, guests, lent, width, /* is_return= */ true, ret);
}
