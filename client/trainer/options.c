#include "client/trainer/options.h"

#include <errno.h>
#include <getopt.h>
#include <inttypes.h>
#include <math.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <seqsync/gradient.h>
#include <seqsync/session.h>

enum key {
    KEY_TASK = 256,
    KEY_CLIP,
    KEY_SYNTHETIC,
    KEY_START,
    KEY_SIZE,
    KEY_FRAMES,
    KEY_BATCH_CLIPS,
    KEY_SCENE,
    KEY_BATCH,
    KEY_CONTEXT,
    KEY_TEXT,
    KEY_TOKENS,
    KEY_WIDTH,
    KEY_LAYERS,
    KEY_HEADS,
    KEY_MASK,
    KEY_PLACEMENT,
    KEY_SPLIT,
    KEY_WIRE,
    KEY_MIN_RANKS,
    KEY_ATTENTION,
    KEY_STEPS,
    KEY_STOP_AFTER,
    KEY_LR,
    KEY_LR_LAST,
    KEY_WARMUP,
    KEY_WEIGHT_DECAY,
    KEY_CLIP_NORM,
    KEY_SEED,
    KEY_NONFINITE,
    KEY_OUT,
    KEY_SAVE,
    KEY_SAVE_EVERY,
    KEY_RESUME,
    KEY_CHECKPOINT,
    KEY_REFERENCE_LOSSES,
    KEY_NO_EVALUATION,
    KEY_JSON,
    KEY_QUIET,
    KEY_HELP,
    KEY_VERSION,
};

static const struct option keys[] = {
    {"task", required_argument, NULL, KEY_TASK},
    {"clip", required_argument, NULL, KEY_CLIP},
    {"synthetic", no_argument, NULL, KEY_SYNTHETIC},
    {"start", required_argument, NULL, KEY_START},
    {"size", required_argument, NULL, KEY_SIZE},
    {"frames", required_argument, NULL, KEY_FRAMES},
    {"batch-clips", required_argument, NULL, KEY_BATCH_CLIPS},
    {"scene", required_argument, NULL, KEY_SCENE},
    {"batch", required_argument, NULL, KEY_BATCH},
    {"context", required_argument, NULL, KEY_CONTEXT},
    {"text", required_argument, NULL, KEY_TEXT},
    {"tokens", required_argument, NULL, KEY_TOKENS},
    {"width", required_argument, NULL, KEY_WIDTH},
    {"layers", required_argument, NULL, KEY_LAYERS},
    {"heads", required_argument, NULL, KEY_HEADS},
    {"mask", required_argument, NULL, KEY_MASK},
    {"placement", required_argument, NULL, KEY_PLACEMENT},
    {"split", required_argument, NULL, KEY_SPLIT},
    {"wire", required_argument, NULL, KEY_WIRE},
    {"min-ranks", required_argument, NULL, KEY_MIN_RANKS},
    {"attention", required_argument, NULL, KEY_ATTENTION},
    {"steps", required_argument, NULL, KEY_STEPS},
    {"stop-after", required_argument, NULL, KEY_STOP_AFTER},
    {"lr", required_argument, NULL, KEY_LR},
    {"lr-last", required_argument, NULL, KEY_LR_LAST},
    {"warmup", required_argument, NULL, KEY_WARMUP},
    {"weight-decay", required_argument, NULL, KEY_WEIGHT_DECAY},
    {"clip-norm", required_argument, NULL, KEY_CLIP_NORM},
    {"seed", required_argument, NULL, KEY_SEED},
    {"nonfinite", required_argument, NULL, KEY_NONFINITE},
    {"out", required_argument, NULL, KEY_OUT},
    {"save", required_argument, NULL, KEY_SAVE},
    {"save-every", required_argument, NULL, KEY_SAVE_EVERY},
    {"resume", required_argument, NULL, KEY_RESUME},
    {"checkpoint", required_argument, NULL, KEY_CHECKPOINT},
    {"reference-losses", required_argument, NULL, KEY_REFERENCE_LOSSES},
    {"no-evaluation", no_argument, NULL, KEY_NO_EVALUATION},
    {"json", no_argument, NULL, KEY_JSON},
    {"quiet", no_argument, NULL, KEY_QUIET},
    {"help", no_argument, NULL, KEY_HELP},
    {"version", no_argument, NULL, KEY_VERSION},
    {NULL, 0, NULL, 0},
};

/* Options that are one whole number: where it goes and what it may be. */
struct whole {
    int key;
    size_t offset;
    size_t size;
    int64_t least;
    int64_t most;
};
#define WHOLE(key, field, least, most)                                                             \
    {                                                                                              \
        key, offsetof(struct options, field), sizeof(((struct options *)0)->field), least, most    \
    }

static const struct whole wholes[] = {
    WHOLE(KEY_FRAMES, plain.frames, 1, 131072),
    WHOLE(KEY_BATCH_CLIPS, plain.sequences, 1, SEQSYNC_SEQUENCES_MAX),
    WHOLE(KEY_TOKENS, tokens, 1, SEQSYNC_TOKENS_MAX),
    WHOLE(KEY_WIDTH, shape.width, 1, MODEL_WIDTH_MAX),
    WHOLE(KEY_LAYERS, shape.layers, 1, MODEL_LAYERS_MAX),
    WHOLE(KEY_HEADS, shape.heads, 1, MODEL_WIDTH_MAX),
    WHOLE(KEY_MIN_RANKS, min_ranks, 1, SEQSYNC_RANKS_MAX),
    WHOLE(KEY_STEPS, optimizer.steps, 0, 1000000000),
    WHOLE(KEY_STOP_AFTER, stop_after, 0, 1000000000),
    WHOLE(KEY_WARMUP, optimizer.warmup, 0, 1000000000),
    WHOLE(KEY_SEED, seed, 0, INT64_MAX),
    WHOLE(KEY_SAVE_EVERY, save_every, 1, 1000000000),
};

/* Options that are one number, not negative. */
struct number {
    int key;
    size_t offset;
};
static const struct number numbers[] = {
    {KEY_START, offsetof(struct options, plain.start_seconds)},
    {KEY_LR, offsetof(struct options, optimizer.rate)},
    {KEY_LR_LAST, offsetof(struct options, optimizer.rate_last)},
    {KEY_WEIGHT_DECAY, offsetof(struct options, optimizer.weight_decay)},
    {KEY_CLIP_NORM, offsetof(struct options, optimizer.norm_max)},
};

static bool whole_parse(const char *text, char end, int64_t least, int64_t most, int64_t *ret,
                        const char **ret_rest)
{
    char *rest;
    long long value;

    errno = 0;
    value = strtoll(text, &rest, 10);
    if (errno || rest == text || *rest != end || value < least || value > most) {
        return false;
    }
    *ret = value;
    if (ret_rest) {
        *ret_rest = end ? rest + 1 : rest;
    }
    return true;
}

static bool size_parse(struct options *options, const char *text)
{
    const char *rest;
    int64_t width;
    int64_t height;

    if (!whole_parse(text, 'x', PATCH_SIDE, 32768, &width, &rest) ||
        !whole_parse(rest, '\0', PATCH_SIDE, 32768, &height, NULL)) {
        return false;
    }
    options->plain.width_pixels = (int32_t)width;
    options->plain.height_pixels = (int32_t)height;
    return true;
}

static bool mask_parse(struct options *options, const char *text)
{
    const char *rest;

    if (strcmp(text, "full") == 0) {
        options->mask = SEQSYNC_MASK_FULL;
        return true;
    }
    if (strcmp(text, "causal") == 0) {
        options->mask = SEQSYNC_MASK_CAUSAL;
        return true;
    }
    options->mask = SEQSYNC_MASK_WINDOW;
    return strncmp(text, "window:", 7) == 0 &&
           whole_parse(text + 7, ',', 0, SEQSYNC_TOKENS_MAX, &options->window_left, &rest) &&
           whole_parse(rest, '\0', 0, SEQSYNC_TOKENS_MAX, &options->window_right, NULL);
}

/* The index of @text among @names[count], or -1. */
static int name_find(const char *const *names, int count, const char *text)
{
    for (int i = 0; i < count; i++) {
        if (strcmp(text, names[i]) == 0) {
            return i;
        }
    }
    return -1;
}

const char *const options_wires[3] = {"exact", "bf16", "int8"};
const char *const options_policies[3] = {"fail", "skip", "pass"};

/* Options that are one of a few words. */
static bool name_take(struct options *options, int key, const char *text)
{
    static const char *const tasks[] = {"video", "text"};
    static const char *const roles[] = {"sharded", "replicated"};
    static const char *const placements[] = {
        [SEQSYNC_PLACE_AUTO] = "auto",
        [SEQSYNC_PLACE_CONTIGUOUS] = "contiguous",
        [SEQSYNC_PLACE_ZIGZAG] = "zigzag",
        [SEQSYNC_PLACE_SEARCHED] = "searched",
        [SEQSYNC_PLACE_WHOLE] = "whole",
        [SEQSYNC_PLACE_MEASURED] = "measured",
        [SEQSYNC_PLACE_GROUPS_OF_4] = "groups-of-4",
    };
    static const char *const splits[] = {"auto", "keys", "heads", "queries"}; /* seqsync_split */
    static const char *const attentions[] = {"full", "spatial-temporal"};
    int found;

    if (key == KEY_TASK) {
        found = name_find(tasks, 2, text);
        options->task = found == 1 ? TASK_TEXT : TASK_VIDEO;
    } else if (key == KEY_NONFINITE) {
        found = name_find(options_policies, 3, text);
        options->nonfinite = (uint32_t)found;
    } else if (key == KEY_PLACEMENT) {
        found = name_find(placements, SEQSYNC_PLACE_LAST + 1, text);
        options->placement = (uint32_t)found;
    } else if (key == KEY_SPLIT) {
        found = name_find(splits, 4, text);
        options->split = (uint32_t)found;
    } else if (key == KEY_WIRE) {
        found = name_find(options_wires, 3, text);
        options->wire = (uint32_t)found;
    } else if (key == KEY_ATTENTION) {
        found = name_find(attentions, 2, text);
        options->shape.spatial_temporal = found == 1;
    } else {
        found = name_find(roles, 2, text);
        options->context_role = found == 1 ? SEQSYNC_REPLICATED : SEQSYNC_SHARDED;
    }
    return found >= 0;
}

static bool scene_take(struct options *options, const char *text)
{
    return options->scene_count < SCENES_MAX &&
           scene_parse(&options->scenes[options->scene_count++], text);
}

/* 1: taken, 0: not a number option, -1: wrong. */
static int number_take(struct options *options, int key, const char *text)
{
    for (size_t i = 0; i < sizeof(wholes) / sizeof(*wholes); i++) {
        int64_t value;

        if (wholes[i].key != key) {
            continue;
        }
        if (!whole_parse(text, '\0', wholes[i].least, wholes[i].most, &value, NULL)) {
            return -1;
        }
        if (wholes[i].size == sizeof(int32_t)) {
            *(int32_t *)((char *)options + wholes[i].offset) = (int32_t)value;
        } else {
            *(int64_t *)((char *)options + wholes[i].offset) = value;
        }
        return 1;
    }
    for (size_t i = 0; i < sizeof(numbers) / sizeof(*numbers); i++) {
        char *rest;
        double value;

        if (numbers[i].key != key) {
            continue;
        }
        value = strtod(text, &rest);
        if (rest == text || *rest != '\0' || !isfinite(value) || value < 0) {
            return -1;
        }
        *(double *)((char *)options + numbers[i].offset) = value;
        return 1;
    }
    return 0;
}

static bool take(struct options *options, int key, const char *text)
{
    int taken = number_take(options, key, text);

    if (taken != 0) {
        return taken > 0;
    }
    switch (key) {
    case KEY_CLIP:
        options->clip = text;
        return true;
    case KEY_SYNTHETIC:
        options->synthetic = true;
        return true;
    case KEY_SIZE:
        return size_parse(options, text);
    case KEY_SCENE:
        return scene_take(options, text);
    case KEY_BATCH:
        options->scene_count = scenes_mixed(options->scenes);
        return strcmp(text, "mixed") == 0;
    case KEY_TEXT:
        options->text = text;
        return true;
    case KEY_MASK:
        return mask_parse(options, text);
    case KEY_TASK:
    case KEY_CONTEXT:
    case KEY_PLACEMENT:
    case KEY_SPLIT:
    case KEY_WIRE:
    case KEY_ATTENTION:
    case KEY_NONFINITE:
        return name_take(options, key, text);
    case KEY_OUT:
        options->out = text;
        return true;
    case KEY_SAVE:
        options->save = text;
        return true;
    case KEY_RESUME:
        options->resume = text;
        return true;
    case KEY_CHECKPOINT:
        options->checkpoint = text;
        return text[0] != '\0';
    case KEY_REFERENCE_LOSSES:
        options->reference_losses = text;
        return true;
    case KEY_NO_EVALUATION:
        options->evaluation = false;
        return true;
    case KEY_JSON:
        options->json = true;
        return true;
    case KEY_QUIET:
        options->quiet = true;
        return true;
    default:
        return false;
    }
}

static const char *video_fault(struct options *options)
{
    int64_t sequences = 0;
    int64_t tokens = 0;

    if (!options->clip == !options->synthetic || options->text) {
        return "give one of --clip FILE and --synthetic, or --task text and --text FILE";
    }
    if (options->scene_count == 0) {
        options->scenes[options->scene_count++] = options->plain;
    }
    for (int32_t i = 0; i < options->scene_count; i++) {
        const struct scene *scene = &options->scenes[i];
        const struct grid grid = scene_grid(scene);
        const char *wrong = scene_fault(scene);

        if (wrong) {
            return wrong;
        }
        options->shape.context |= scene->caption[0] != '\0';
        sequences += scene->sequences;
        tokens += scene->sequences * grid_tokens(&grid);
    }
    if (options->shape.spatial_temporal && options->mask != SEQSYNC_MASK_FULL) {
        return "--attention spatial-temporal has masks of its own: leave --mask out";
    }
    if (sequences > SEQSYNC_SEQUENCES_MAX || tokens > SEQSYNC_TOKENS_MAX) {
        return "a batch may have at most 65536 sequences and 2^28 tokens: use fewer frames or a "
               "smaller size";
    }
    return NULL;
}

static const char *text_fault(const struct options *options)
{
    if (!options->text || options->clip || options->synthetic || options->scene_count > 0) {
        return "--task text needs --text FILE, and no video";
    }
    if (options->plain.width_pixels || options->plain.frames || options->plain.sequences ||
        options->plain.start_seconds > 0) {
        return "a text has no size, frames, sequences or start: use --tokens";
    }
    if (options->tokens < 2) {
        return "a batch of one byte has nothing to predict: use --tokens 2 or more";
    }
    if (options->mask == SEQSYNC_MASK_FULL ||
        (options->mask == SEQSYNC_MASK_WINDOW && options->window_right > 0)) {
        return "a byte that sees those after it has nothing to predict: use causal or window:N,0";
    }
    return NULL;
}

static const char *fault(struct options *options)
{
    const char *wrong = options->task == TASK_TEXT ? text_fault(options) : video_fault(options);

    if (wrong) {
        return wrong;
    }
    if (!options->out) {
        return "--out DIR is missing: where the summary and the pictures go";
    }
    if (options->checkpoint) {
        if (options->save || options->resume) {
            return "--checkpoint replaces --save and --resume: leave those out";
        }
        options->save = options->resume = options->checkpoint;
    }
    if (options->save_every && !options->save) {
        return "--save-every needs --save FILE or --checkpoint FILE";
    }
    if (options->min_ranks && options->wire == SEQSYNC_WIRE_INT8) {
        return "--min-ranks needs --wire exact or bf16: the residual of int8 dies with a daemon";
    }
    return model_shape_fault(&options->shape);
}

static struct options defaults(enum options_task task)
{
    struct options options = {
        .task = task,
        .plain =
            {.width_pixels = 256, .height_pixels = 144, .frames = 8, .sequences = 1, .caption = ""},
        .context_role = SEQSYNC_SHARDED,
        .tokens = 2048,
        .shape = {.width = 192, .layers = 4, .heads = 3},
        .optimizer = {.rate = 2e-3,
                      .warmup = 5,
                      .steps = 160,
                      .beta1 = 0.9,
                      .beta2 = 0.95,
                      .epsilon = 1e-8,
                      .weight_decay = 0.01,
                      .norm_max = 0.3},
        .stop_after = INT64_MAX,
        .seed = 1,
        .mask = SEQSYNC_MASK_FULL,
        .nonfinite = SEQSYNC_NONFINITE_FAIL,
        .evaluation = true,
    };

    if (task == TASK_TEXT) {
        options.plain = (struct scene){.caption = ""}; /* what is set here is no text's */
        options.shape =
            (struct model_shape){.width = 128, .layers = 3, .heads = 4, .input = INPUT_BYTES};
        options.mask = SEQSYNC_MASK_CAUSAL;
        options.optimizer.rate = 6e-3;
        options.optimizer.warmup = 20;
        options.optimizer.steps = 400;
        options.optimizer.norm_max = 1;
    }
    return options;
}

static enum options_outcome words_take(struct options *options, int argc, char **argv,
                                       char ret_reason[OPTIONS_REASON_BYTES])
{
    int key;

    opterr = 0;
    optind = 0;
    while ((key = getopt_long(argc, argv, ":", keys, NULL)) != -1) {
        if (key == KEY_HELP) {
            return OPTIONS_HELP;
        }
        if (key == KEY_VERSION) {
            return OPTIONS_VERSION;
        }
        if (key == '?' || key == ':') {
            snprintf(ret_reason, OPTIONS_REASON_BYTES, "%.100s %s", argv[optind - 1],
                     key == '?' ? "is not an option" : "needs a value");
            return OPTIONS_USAGE;
        }
        if (!take(options, key, optarg)) {
            snprintf(ret_reason, OPTIONS_REASON_BYTES, "--%s cannot be \"%.100s\"",
                     keys[key - KEY_TASK].name, optarg);
            return OPTIONS_USAGE;
        }
    }
    if (optind < argc) {
        snprintf(ret_reason, OPTIONS_REASON_BYTES, "\"%.100s\" belongs to no option", argv[optind]);
        return OPTIONS_USAGE;
    }
    return OPTIONS_RUN;
}

enum options_outcome options_parse(struct options *options, int argc, char **argv,
                                   char ret_reason[OPTIONS_REASON_BYTES])
{
    enum options_outcome outcome;
    const char *wrong;

    *options = defaults(TASK_VIDEO);
    outcome = words_take(options, argc, argv, ret_reason);
    if (outcome == OPTIONS_RUN && options->task == TASK_TEXT) {
        /* What is not given has another value there, wherever in the line --task stands. */
        *options = defaults(TASK_TEXT);
        outcome = words_take(options, argc, argv, ret_reason);
    }
    if (outcome != OPTIONS_RUN) {
        return outcome;
    }
    wrong = fault(options);
    if (wrong) {
        snprintf(ret_reason, OPTIONS_REASON_BYTES, "%s", wrong);
        return OPTIONS_USAGE;
    }
    return OPTIONS_RUN;
}
