#include "tests/bench/bench_plan_data.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

/* The distribution of document lengths that MagiAttention's benchmark uses, in fewer bins. */
static const struct document_bin built_in_bins[] = {
    {1, 100, 8.33},       {101, 500, 38.42},     {501, 1024, 24.64},     {1025, 2048, 15.65},
    {2049, 4096, 7.34},   {4097, 8192, 3.05},    {8193, 16384, 1.29},    {16385, 32768, 0.85},
    {32769, 65536, 0.14}, {65537, 131072, 0.17}, {131073, 196608, 0.14},
};

/* Some of Open-Sora 2.0's buckets of stage 2: an image, and clips at both resolutions. */
static const struct video_bucket built_in_buckets[] = {
    {768, 130}, {1536, 14}, {2560, 14}, {4608, 10}, {8960, 6},
    {2816, 38}, {12032, 6}, {25856, 4}, {48896, 3}, {76544, 2},
};

/* Open-Sora 2.0 has 11 billion parameters: 57 layers of 24 heads of 128. What a token costs outside
 * attention is 24 h^2 operations, a pair 4 h: 6 h pairs, h being 3072. A processor of 400 TFLOP/s,
 * forward and backward 3.5 times the operations, and 50 GB/s between nodes of eight. */
const struct plan_model plan_data_model = {.layers = 57,
                                           .heads = 24,
                                           .heads_kv = 24,
                                           .head_dim = 128,
                                           .element_bytes = 2,
                                           .pair_seconds = 3.5 * 4 * 3072 / 400e12,
                                           .bandwidth = 8 * 50e9,
                                           .latency = 10e-6};

static uint64_t next_random(uint64_t *state)
{
    uint64_t z = (*state += 0x9e3779b97f4a7c15u);

    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    return z ^ (z >> 31);
}

static void use_built_in(struct plan_data *ret)
{
    ret->is_built_in = true;
    ret->bin_count = sizeof(built_in_bins) / sizeof(built_in_bins[0]);
    memcpy(ret->bins, built_in_bins, sizeof(built_in_bins));
    ret->bucket_count = sizeof(built_in_buckets) / sizeof(built_in_buckets[0]);
    memcpy(ret->buckets, built_in_buckets, sizeof(built_in_buckets));
}

static bool read_documents(struct plan_data *ret, FILE *file)
{
    char line[256];

    while (fgets(line, sizeof(line), file) && ret->bin_count < PLAN_DATA_ROWS_MAX) {
        struct document_bin *bin = &ret->bins[ret->bin_count];
        if (sscanf(line, "%" SCNd64 ",%" SCNd64 ",%lf", &bin->least, &bin->most, &bin->weight) ==
                3 &&
            bin->least >= 1 && bin->most >= bin->least && bin->weight > 0) {
            ret->bin_count++;
        }
    }
    return ret->bin_count > 0;
}

static bool read_videos(struct plan_data *ret, FILE *file)
{
    char line[256];

    while (fgets(line, sizeof(line), file) && ret->bucket_count < PLAN_DATA_ROWS_MAX) {
        int64_t image, text, samples;
        if (sscanf(line, "%*[^,],%*d,%*d,%" SCNd64 ",%" SCNd64 ",%" SCNd64, &image, &text,
                   &samples) == 3 &&
            image >= 1 && text >= 0 && samples >= 1) {
            ret->buckets[ret->bucket_count++] =
                (struct video_bucket){.tokens = image + text, .samples = samples};
        }
    }
    return ret->bucket_count > 0;
}

bool plan_data_read(struct plan_data *ret, const char *folder)
{
    static const char *const names[] = {"document_lengths.csv", "video_buckets.csv"};
    bool (*const readers[])(struct plan_data *, FILE *) = {read_documents, read_videos};
    char path[4096];

    memset(ret, 0, sizeof(*ret));
    for (int i = 0; i < 2; i++) {
        (void)snprintf(path, sizeof(path), "%s/%s", folder ? folder : "../shared/data", names[i]);
        FILE *file = fopen(path, "re");
        const bool is_read = file && readers[i](ret, file);
        if (file) {
            (void)fclose(file);
        }
        if (!is_read && folder) {
            (void)fprintf(stderr, "bench_plan: no table in %s\n", path);
            return false;
        }
        if (!is_read) {
            use_built_in(ret);
            return true;
        }
    }
    return true;
}

uint32_t plan_data_pack(const struct plan_data *data, uint64_t seed, int64_t tokens, uint32_t mask,
                        struct seqsync_sequence *ret)
{
    const int64_t longest = tokens / 4;
    int64_t left = tokens;
    double weights = 0;
    uint32_t count = 0;

    for (uint32_t b = 0; b < data->bin_count; b++) {
        weights += data->bins[b].weight;
    }
    while (left > 0 && count < PLAN_DATA_SEQUENCES) {
        double at = (double)(next_random(&seed) >> 11) * 0x1p-53 * weights;
        uint32_t b = 0;
        while (b + 1 < data->bin_count && at >= data->bins[b].weight) {
            at -= data->bins[b++].weight;
        }
        const struct document_bin *bin = &data->bins[b];
        int64_t length =
            bin->least + (int64_t)(next_random(&seed) % (uint64_t)(bin->most - bin->least + 1));
        length = length < longest ? length : longest;
        length = length < left ? length : left;
        ret[count++] = (struct seqsync_sequence){.tokens = length, .mask = mask};
        left -= length;
    }
    return count;
}

uint32_t plan_data_videos(const struct plan_data *data, uint64_t seed, uint32_t ranks,
                          struct seqsync_sequence *ret)
{
    uint32_t count = 0;

    for (uint32_t r = 0; r < ranks; r++) {
        const struct video_bucket *bucket = &data->buckets[next_random(&seed) % data->bucket_count];
        for (int64_t i = 0; i < bucket->samples && count < PLAN_DATA_SEQUENCES; i++) {
            ret[count++] =
                (struct seqsync_sequence){.tokens = bucket->tokens, .mask = SEQSYNC_MASK_FULL};
        }
    }
    return count;
}

void plan_data_write(FILE *file, const struct seqsync_sequence *sequences, uint32_t count)
{
    for (uint32_t s = 0; s < count; s++) {
        (void)fprintf(file, "{\"tokens\":%" PRId64 ",\"mask\":\"%s\"}\n", sequences[s].tokens,
                      sequences[s].mask == SEQSYNC_MASK_CAUSAL ? "causal" : "full");
    }
}

void plan_data_write_model(FILE *file)
{
    const struct plan_model *model = &plan_data_model;

    (void)fprintf(file,
                  "{\"layers\":%u,\"heads\":%u,\"heads_kv\":%u,\"head_dim\":%u,"
                  "\"element_bytes\":%u,\"token_work\":%d,\"pair_seconds\":%.17g,"
                  "\"bandwidth\":%.17g,\"latency\":%.17g}\n",
                  model->layers, model->heads, model->heads_kv, model->head_dim,
                  model->element_bytes, PLAN_DATA_TOKEN_WORK, model->pair_seconds, model->bandwidth,
                  model->latency);
}
