/* What a job's schema sizes: control page, gradients, results, the short way of small collectives,
 * and the private partials of buckets. */
#include "daemon/base/err.h"
#include "daemon/base/num.h"
#include "daemon/job/job_life.h"
#include "daemon/job/planning/planning.h"
#include "daemon/job/step/step.h"

#include <assert.h>
#include <seqsync/status.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct admit_job {
    struct lane_job lane;
    struct job *job;
    size_t bucket_bytes; /* of a gradient and of the result segment */
    size_t short_bytes;  /* 0 = ranks on several nodes have no short way */
    uint64_t charged;
    int r;
    struct segment page;
    struct segment result;
    struct segment shortway;
    struct segment sums;
    struct segment gradients[SEQSYNC_LOCAL_RANKS_MAX];
    uint8_t *bucket_partials;
    uint8_t *slice_partials;
    uint8_t *wire_partials; /* with the following: NULL if no bucket has need of it */
    uint8_t *wire_results;
    float *residuals;
};

static void admit_discard(struct admit_job *admit)
{
    const struct job *job = admit->job;

    segment_deinit(&admit->page);
    segment_deinit(&admit->result);
    segment_deinit(&admit->shortway);
    segment_deinit(&admit->sums);
    for (uint32_t i = 0; i < job->local_count; i++) {
        segment_deinit(&admit->gradients[i]);
    }
    job_private_free(admit->bucket_partials, job->bucket_partial_bytes);
    job_private_free(admit->slice_partials, job->slice_partial_bytes);
    job_private_free(admit->wire_partials, job->wire_bytes);
    job_private_free(admit->wire_results, job->wire_bytes);
    job_private_free(admit->residuals, job->residual_elements * sizeof(float));
}

static void admit_run(struct lane_job *lane)
{
    struct admit_job *admit = (struct admit_job *)(void *)lane;
    const struct job *job = admit->job;
    const int near = job_numa_node(job);
    int r = job->ending ? err_origin(-ECANCELED) : 0;

    if (r == 0 && !segment_memory_has_room(admit->charged)) {
        r = err_origin(-ENOMEM);
    }
    if (r == 0) {
        r = segment_init_near(&admit->page, "seqsync-page", job->page_layout.bytes, near);
    }
    if (r == 0) {
        r = segment_init_near(&admit->result, "seqsync-result", admit->bucket_bytes, near);
    }
    if (r == 0 && admit->short_bytes > 0) {
        r = segment_init_near(&admit->shortway, "seqsync-short", admit->short_bytes, near);
    }
    if (r == 0 && job->sums_layout.bytes > 0) {
        r = segment_init_near(&admit->sums, "seqsync-sums", job->sums_layout.bytes, near);
    }
    for (uint32_t i = 0; i < job->local_count && r == 0; i++) {
        r = segment_init_near(&admit->gradients[i], "seqsync-gradient", admit->bucket_bytes,
                              job->numa_nodes[i]);
    }
    if (r == 0 && job->member_count > 1) {
        admit->bucket_partials = job_private_memory(job->bucket_partial_bytes, near);
        admit->slice_partials = job_private_memory(job->slice_partial_bytes, near);
        if (admit->bucket_partials == NULL || admit->slice_partials == NULL) {
            r = err_origin(-ENOMEM);
        }
    }
    if (r == 0 && job->wire_bytes > 0) {
        admit->wire_partials = job_private_memory(job->wire_bytes, near);
        admit->wire_results = job_private_memory(job->wire_bytes, near);
        if (admit->wire_partials == NULL || admit->wire_results == NULL) {
            r = err_origin(-ENOMEM);
        }
    }
    if (r == 0 && job->residual_elements > 0) {
        admit->residuals = job_private_memory(job->residual_elements * sizeof(float), near);
        r = admit->residuals == NULL ? err_origin(-ENOMEM) : 0;
    }
    admit->r = r;
    if (r < 0) {
        admit_discard(admit);
    }
}

static void admit_take(const struct admit_job *admit)
{
    struct job *job = admit->job;

    job->page = admit->page;
    job->result = admit->result;
    job->shortway = admit->shortway;
    job->sums = admit->sums;
    memcpy(job->gradients, admit->gradients, sizeof(job->gradients));
    job->bucket_partials = admit->bucket_partials;
    job->slice_partials = admit->slice_partials;
    job->wire_partials = admit->wire_partials;
    job->wire_results = admit->wire_results;
    job->residuals = admit->residuals;
}

static int admit_open(struct job *job)
{
    job->admitted = true;
    const int speeds = job_speeds_init(job);
    if (speeds < 0) {
        return err_trace(speeds);
    }
    const int links = links_init(&job->link_speeds, job->member_count);
    if (links < 0) {
        return err_trace(links);
    }
    return 0;
}

static void admit_done(struct lane_job *lane)
{
    struct admit_job *admit = (struct admit_job *)(void *)lane;
    struct job *job = admit->job;
    int r = admit->r;

    if (r < 0) {
        job_discharge(job, admit->charged);
    } else {
        admit_take(admit); /* if the job is ending, it goes with the rest */
    }
    if (!job->ending) {
        const char *why;
        r = r < 0 ? r : admit_open(job);
        const int32_t code = r < 0 ? segment_refusal(r, &why) : 0;
        if (r < 0) {
            snprintf(job->error, sizeof(job->error), "cannot make the job's shared memory: %s",
                     why);
        }
        job->host->ops.on_admitted(job->host->ctx, job, code, r < 0 ? job->error : NULL);
    }
    free(admit);
    job_unref(job);
}

static size_t line_up(size_t bytes)
{
    return (bytes + ARENA_ALIGN - 1) / ARENA_ALIGN * ARENA_ALIGN;
}

/* Makes room for another bucket. */
static void region_add(struct job_region *region, uint32_t bucket, size_t bytes)
{
    region->offsets[bucket] = region->bytes;
    region->bytes += line_up(bytes);
}

/* What buckets have beside their segments. Nothing overflows: each has at most 2^40 elements. */
static void admit_size_partials(struct job *job)
{
    job->mate_region.bytes = 0;
    job->coverer_region.bytes = 0;
    job->team_region.bytes = 0;
    job->bucket_partial_bytes = 0;
    job->wire_bytes = 0;
    job->residual_elements = 0;
    for (uint32_t bucket = 0; bucket < job->schema.bucket_count; bucket++) {
        const size_t element = job_partial_element_bytes(job, bucket);
        const size_t bytes =
            job_makes_partial(job, bucket) ? job->buckets[bucket].elements * element : 0;
        job->bucket_offsets[bucket] = job->bucket_partial_bytes;
        job->bucket_partial_bytes += line_up(bytes);
        const size_t covered = job_cover_elements(job, bucket);
        region_add(&job->mate_region, bucket, job_wire_bytes(job, bucket, covered));
        region_add(&job->coverer_region, bucket,
                   job_wire_bytes(job, bucket, job_slice_elements(job, bucket)));
        region_add(&job->team_region, bucket, teams_is_direct(&job->teams) ? 0 : covered * element);
        job->wire_offsets[bucket] = job->wire_bytes;
        if (job_is_encoded(job, bucket)) {
            job->wire_bytes += line_up(job_wire_bytes(job, bucket, job->buckets[bucket].elements));
        }
        job->residual_offsets[bucket] = job->residual_elements;
        if (job_is_encoded(job, bucket) && job_codec(job, bucket) == CODEC_INT8) {
            job->residual_elements += 2 * job->buckets[bucket].elements;
        }
    }
    job->slice_partial_bytes = job_received_bytes(job);
}

/* Sizes everything; false on overflow. */
static bool admit_sizes(struct job *job, struct admit_job *ret)
{
    struct arena_short shortway;
    size_t bucket_bytes, gradients;

    if (!arena_page_layout(&job->schema, &job->page_layout) ||
        !arena_bucket_offset(&job->schema, job->schema.bucket_count, &bucket_bytes) ||
        !arena_sums_layout(&job->schema, &job->sums_layout)) {
        return false;
    }
    if (job->member_count > 1) {
        admit_size_partials(job);
    } else if (arena_short_layout(job->local_count, &shortway)) {
        ret->short_bytes = shortway.bytes;
    }
    if (!num_mul_size(&gradients, bucket_bytes, job->local_count + 1) ||
        !num_add_size(&gradients, gradients, job->page_layout.bytes) ||
        !num_add_size(&gradients, gradients, job->bucket_partial_bytes) ||
        !num_add_size(&gradients, gradients, job->slice_partial_bytes) ||
        !num_add_size(&gradients, gradients, 2 * job->wire_bytes) ||
        !num_add_size(&gradients, gradients, job->residual_elements * sizeof(float)) ||
        !num_add_size(&gradients, gradients, ret->short_bytes) ||
        !num_add_size(&gradients, gradients, job->sums_layout.bytes)) {
        return false;
    }
    ret->bucket_bytes = bucket_bytes;
    ret->charged = gradients;
    return true;
}

/* The quota has room, or no more is to be released. */
static void room_done(struct lane_job *lane)
{
    struct admit_job *admit = (struct admit_job *)(void *)lane;
    struct job *job = admit->job;

    if (!job->ending && job_charge(job, admit->charged, "the registered buckets need") == 0) {
        admit->lane = (struct lane_job){.run = admit_run, .done = admit_done};
        lanes_submit_allocation(job->host->lanes, &admit->lane, admit->charged);
        return;
    }
    if (!job->ending) {
        job->host->ops.on_admitted(job->host->ctx, job, SEQSYNC_ERR_NO_CAPACITY, job->error);
    }
    free(admit);
    job_unref(job);
}

void job_admit(struct job *job)
{
    const char *error;
    struct admit_job *admit = calloc(1, sizeof(*admit));
    int code = SEQSYNC_ERR_NO_CAPACITY;

    assert(!job->ending && job->schema.exchanges != NULL);
    if (admit == NULL) {
        code = SEQSYNC_ERR_NO_MEMORY;
        error = "out of memory";
    } else if (!admit_sizes(job, admit)) {
        error = "the registered buckets are larger than memory can be";
    } else {
        admit->lane = (struct lane_job){.run = lanes_turn, .done = room_done};
        admit->job = job;
        admit->page = (struct segment)SEGMENT_NULL;
        admit->result = (struct segment)SEGMENT_NULL;
        admit->shortway = (struct segment)SEGMENT_NULL;
        admit->sums = (struct segment)SEGMENT_NULL;
        for (uint32_t i = 0; i < SEQSYNC_LOCAL_RANKS_MAX; i++) {
            admit->gradients[i] = (struct segment)SEGMENT_NULL;
        }
        job_ref(job);
        if (admit->charged <= quota_room(job->host->quota, job->uid)) {
            room_done(&admit->lane);
        } else {
            lanes_submit_turn(job->host->lanes, &admit->lane);
        }
        return;
    }
    free(admit);
    job->host->ops.on_admitted(job->host->ctx, job, code, error);
}
