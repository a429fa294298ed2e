/* The command line, and pixels from files that ffmpeg decodes, cannot decode, or does not find. */
#include "client/trainer/data/clip.h"
#include "client/trainer/data/corpus.h"
#include "client/trainer/data/decoder.h"
#include "client/trainer/data/digest.h"
#include "client/trainer/options.h"

#include <errno.h>
#include <setjmp.h>
#include <spawn.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cmocka.h>

extern char **environ;

#define GRID_T 3
#define GRID_H 2
#define GRID_W 4
#define AREA (GRID_H * GRID_W)
#define TOKENS (GRID_T * AREA)
static const struct grid grid = {GRID_T, GRID_H, GRID_W};

struct file {
    char folder[64];
    char path[128];
};

static void run(const char *const argv[])
{
    pid_t pid;
    int status;

    assert_int_equal(posix_spawnp(&pid, argv[0], NULL, NULL, (char *const *)argv, environ), 0);
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(status, 0);
}

/* Six frames of 32 x 16, frame n of one grey 20 + 30 n, without loss. */
static int setup(void **state)
{
    struct file *file = calloc(1, sizeof(*file));
    const char *argv[] = {"ffmpeg",
                          "-v",
                          "error",
                          "-nostdin",
                          "-f",
                          "lavfi",
                          "-i",
                          "color=black:size=32x16:rate=10:duration=0.6,format=rgb24,"
                          "geq=r='20+30*N':g='20+30*N':b='20+30*N'",
                          "-c:v",
                          "ffv1",
                          "-level",
                          "3",
                          "-slicecrc",
                          "1",
                          file->path,
                          NULL};

    snprintf(file->folder, sizeof(file->folder), "/tmp/test_trainer_XXXXXX");
    if (!mkdtemp(file->folder)) {
        return -1;
    }
    snprintf(file->path, sizeof(file->path), "%s/clip.mkv", file->folder);
    run(argv);
    *state = file;
    return 0;
}

static int teardown(void **state)
{
    struct file *file = *state;

    unlink(file->path);
    rmdir(file->folder);
    free(file);
    return 0;
}

static struct part whole_part(struct seqsync_chunk *chunk, uint32_t sequences)
{
    *chunk = (struct seqsync_chunk){.count = (int64_t)TOKENS * sequences};
    return (struct part){
        .rows = chunk->count, .chunks = chunk, .chunk_count = 1, .sequences = sequences};
}

static void clip_is_cut_into_patches(void **state)
{
    const struct file *file = *state;
    const struct clip clip = {.path = file->path, .grid = grid, .sequences = 1};
    uint8_t *pixels = malloc(TOKENS * PATCH_VALUES);
    char reason[CLIP_REASON_BYTES];
    struct seqsync_chunk chunk;
    struct part part = whole_part(&chunk, 1);

    assert_int_equal(clip_load(&clip, &part, pixels, reason), 0);
    assert_string_equal(reason, "");
    for (int64_t i = 0; i < TOKENS * PATCH_VALUES; i++) {
        int64_t slice = i / PATCH_VALUES / AREA;
        int64_t frame = slice * 2 + i % PATCH_VALUES / (PATCH_VALUES / 2);

        assert_in_range(pixels[i], 20 + 30 * frame - 1, 20 + 30 * frame + 1);
    }
    free(pixels);
}

static void clip_begins_where_it_is_told_to(void **state)
{
    const struct file *file = *state;
    const struct clip clip = {
        .path = file->path, .start_seconds = 0.4, .grid = {1, 1, 1}, .sequences = 1};
    const struct seqsync_chunk chunk = {.count = 1};
    const struct part part = {.rows = 1, .chunks = &chunk, .chunk_count = 1, .sequences = 1};
    uint8_t pixels[PATCH_VALUES];
    char reason[CLIP_REASON_BYTES];

    assert_int_equal(clip_load(&clip, &part, pixels, reason), 0);
    assert_in_range(pixels[0], 20 + 30 * 4 - 1, 20 + 30 * 4 + 1);
    assert_in_range(pixels[PATCH_VALUES - 1], 20 + 30 * 5 - 1, 20 + 30 * 5 + 1);
}

/* An hour is not decoded in a minute; once there, frames come one after the other. */
static void first_frame_may_take_as_long_as_the_video_plays_before_it(void **state)
{
    const struct file *file = *state;
    struct decoder_options options = {
        .path = file->path, .start_seconds = 0.4, .width = 8, .height = 8, .frames = 2};
    struct decoder decoder;
    uint8_t frame[8 * 8 * 3];

    assert_int_equal(decoder_open(&decoder, &options), 0);
    assert_int_equal(decoder.wait_ms, 60400);
    assert_int_equal(decoder_read(&decoder, frame, sizeof(frame)), 0);
    assert_int_equal(decoder.wait_ms, 60000);
    decoder_close(&decoder);
    options.start_seconds = 1e300;
    assert_int_equal(decoder_open(&decoder, &options), 0);
    assert_int_equal(decoder.wait_ms, 1000060000);
    decoder_close(&decoder);
}

/* The second of two scenes, a single frame: the first one's patches stay as they are. */
static void image_is_one_frame_behind_another_scene(void **state)
{
    const struct file *file = *state;
    const struct clip clip = {.path = file->path,
                              .start_seconds = 0.2,
                              .grid = {1, GRID_H, GRID_W},
                              .image = true,
                              .first = 3,
                              .sequences = 1};
    const struct seqsync_chunk chunk = {.count = 3 + AREA};
    const struct part part = {.rows = 3 + AREA, .chunks = &chunk, .chunk_count = 1};
    uint8_t pixels[(3 + AREA) * PATCH_VALUES];
    char reason[CLIP_REASON_BYTES];

    memset(pixels, 7, sizeof(pixels));
    assert_int_equal(clip_load(&clip, &part, pixels, reason), 0);
    for (int64_t i = 0; i < (3 + AREA) * PATCH_VALUES; i++) {
        assert_in_range(pixels[i], i < 3 * PATCH_VALUES ? 7 : 20 + 30 * 2 - 1,
                        i < 3 * PATCH_VALUES ? 7 : 20 + 30 * 2 + 1);
    }
}

static void each_rank_keeps_what_the_whole_has_in_its_place(void **state)
{
    const struct clip clip = {.grid = grid, .sequences = 2};
    uint8_t *whole = malloc(2 * TOKENS * PATCH_VALUES);
    uint8_t *pixels = malloc(2 * TOKENS * PATCH_VALUES);
    char reason[CLIP_REASON_BYTES];
    struct seqsync_chunk chunk;
    struct part part = whole_part(&chunk, 2);
    const struct seqsync_chunk chunks[] = {
        {.first = 3, .count = 14, .row = 0, .position = 3},
        {.first = TOKENS - 1, .count = 1, .row = 14, .position = TOKENS - 1},
        {.first = TOKENS + 5, .count = 9, .row = 15, .position = 5, .sequence = 1},
    };
    struct part piece = {.rows = 24, .chunks = chunks, .chunk_count = 3, .sequences = 2};

    (void)state;
    assert_int_equal(clip_load(&clip, &part, whole, reason), 0);
    assert_int_equal(clip_load(&clip, &piece, pixels, reason), 0);
    for (int c = 0; c < 3; c++) {
        assert_memory_equal(pixels + chunks[c].row * PATCH_VALUES,
                            whole + chunks[c].first * PATCH_VALUES,
                            (size_t)(chunks[c].count * PATCH_VALUES));
    }
    /* The drawn picture moves. */
    assert_memory_not_equal(whole, whole + TOKENS * PATCH_VALUES, TOKENS * PATCH_VALUES);
    free(whole);
    free(pixels);
}

static void rank_without_tokens_decodes_nothing(void **state)
{
    const struct clip clip = {.path = "/nonexistent", .grid = grid, .sequences = 1};
    const struct part part = {.sequences = 1};
    char reason[CLIP_REASON_BYTES];

    (void)state;
    assert_int_equal(clip_load(&clip, &part, NULL, reason), 0);
}

static int load_reason(const char *path, uint32_t sequences, char *reason)
{
    const struct clip clip = {.path = path, .grid = grid, .sequences = sequences};
    uint8_t *pixels = malloc((size_t)sequences * TOKENS * PATCH_VALUES);
    struct seqsync_chunk chunk;
    struct part part = whole_part(&chunk, sequences);
    int r = clip_load(&clip, &part, pixels, reason);

    free(pixels);
    return r;
}

static void missing_file_is_named(void **state)
{
    char reason[CLIP_REASON_BYTES];

    (void)state;
    assert_int_equal(load_reason("/nonexistent/clip.mp4", 1, reason), -ENODATA);
    assert_non_null(strstr(reason, "/nonexistent/clip.mp4"));
    assert_non_null(strstr(reason, "No such file"));
}

static void file_that_is_no_video_is_refused(void **state)
{
    struct file *file = *state;
    char reason[CLIP_REASON_BYTES];
    FILE *out = fopen(file->path, "w");

    fputs("this is not a video\n", out);
    fclose(out);
    assert_int_equal(load_reason(file->path, 1, reason), -ENODATA);
    assert_non_null(strstr(reason, "ffmpeg cannot decode the clip"));
}

/* Every frame carries a checksum; a picture with a hole must not be trained on. */
static void damaged_frame_is_refused(void **state)
{
    struct file *file = *state;
    char reason[CLIP_REASON_BYTES];
    FILE *out = fopen(file->path, "r+");
    long size;

    fseek(out, 0, SEEK_END);
    size = ftell(out);
    for (long at = size / 2; at < size / 2 + 8; at++) {
        int byte;

        fseek(out, at, SEEK_SET);
        byte = fgetc(out);
        fseek(out, at, SEEK_SET);
        fputc(byte ^ 0x55, out);
    }
    fclose(out);
    assert_int_equal(load_reason(file->path, 1, reason), -ENODATA);
    assert_non_null(strstr(reason, "ffmpeg cannot decode the clip"));
}

static void clip_that_ends_early_says_after_how_many_frames(void **state)
{
    const struct file *file = *state;
    char reason[CLIP_REASON_BYTES];

    assert_int_equal(load_reason(file->path, 2, reason), -ENODATA);
    assert_non_null(strstr(reason, "ends after 6 of the 12 frames"));
}

static void missing_ffmpeg_is_named(void **state)
{
    const struct file *file = *state;
    char reason[CLIP_REASON_BYTES];
    char *path = strdup(getenv("PATH"));

    setenv("PATH", file->folder, 1);
    assert_int_equal(load_reason(file->path, 1, reason), -ENOENT);
    setenv("PATH", path, 1);
    free(path);
    assert_non_null(strstr(reason, "ffmpeg"));
    assert_non_null(strstr(reason, "missing"));
}

/* Replaces the clip with what ffmpeg makes of @arguments, which end with "$0". */
static void remake(const struct file *file, const char *arguments)
{
    char script[512];

    snprintf(script, sizeof(script), "ff() { ffmpeg -v error -nostdin -y \"$@\"; }; ff -f lavfi %s",
             arguments);
    run((const char *const[]){"sh", "-c", script, file->path, NULL});
}

/* The middle third is white. Stretching would bring the black ends into the frame. */
static void clip_of_another_aspect_ratio_is_cropped(void **state)
{
    static const char *const clips[] = {
        "-i color=white:32x32:d=0.4,pad=32:96:0:32 -c:v ffv1 \"$0\"",
        "-i color=white:64x16:d=0.4,pad=192:16:64:0 -c:v ffv1 \"$0\"",
        "-i color=white:16x16:d=0.4,pad=48:16:16:0,setsar=4 -c:v ffv1 \"$0\"",
        /* Rotated as by a phone. ffmpeg 6 replaced the first way to say so with the second. */
        "-i color=white:32x32:d=0.4,pad=96:32:32:0 -c:v png -f mov \"$0.a\" &&"
        " { ff -display_rotation 90 -i \"$0.a\" -c copy -f mov \"$0\" 2>/dev/null ||"
        " ff -i \"$0.a\" -c copy -metadata:s:v rotate=90 -f mov \"$0\"; } && rm \"$0.a\"",
    };
    const struct file *file = *state;
    const struct clip clip = {.path = file->path, .grid = grid, .sequences = 1};
    static uint8_t pixels[TOKENS * PATCH_VALUES];
    char reason[CLIP_REASON_BYTES];
    struct seqsync_chunk chunk;
    struct part part = whole_part(&chunk, 1);

    for (size_t c = 0; c < sizeof(clips) / sizeof(*clips); c++) {
        remake(file, clips[c]);
        assert_int_equal(clip_load(&clip, &part, pixels, reason), 0);
        for (size_t i = 0; i < sizeof(pixels); i++) {
            assert_in_range(pixels[i], 250, 255);
        }
    }
}

static void repeated_frames_draw_a_warning(void **state)
{
    const struct file *file = *state;
    char reason[CLIP_REASON_BYTES];

    remake(file, "-i testsrc2=128x72:r=25:d=3 -vf 'select=lt(n\\,2)+eq(n\\,60)' -c:v ffv1 \"$0\"");
    assert_int_equal(load_reason(file->path, 2, reason), 0);
    assert_non_null(strstr(reason, "only 2 of the 12 frames"));
}

/* Its first frames refer to frames that were cut off, of which the decoder complains. */
static void stream_copied_cut_of_an_open_gop_is_accepted(void **state)
{
    const struct file *file = *state;
    char reason[CLIP_REASON_BYTES];

    remake(file,
           "-i testsrc2=128x72:r=25:d=2.4 -c:v libx264 -x264-params"
           " open-gop=1:keyint=20:min-keyint=20:bframes=3:b-adapt=0:scenecut=0 -f mp4 \"$0.a\""
           " && ff -ss 1.3 -i \"$0.a\" -c copy -f mp4 \"$0\" && rm \"$0.a\"");
    assert_int_equal(load_reason(file->path, 2, reason), 0);
    assert_int_equal(load_reason(file->path, 20, reason), -ENODATA);
    assert_non_null(strstr(reason, "ends after"));
}

static void percent_sign_in_an_image_name_is_no_pattern(void **state)
{
    struct file *file = *state;
    const struct clip clip = {.path = file->path, .grid = {1, 1, 1}, .image = true, .sequences = 1};
    const struct seqsync_chunk chunk = {.count = 1};
    const struct part part = {.rows = 1, .chunks = &chunk, .chunk_count = 1, .sequences = 1};
    uint8_t pixels[PATCH_VALUES] = {0};
    char reason[CLIP_REASON_BYTES];

    unlink(file->path);
    snprintf(file->path, sizeof(file->path), "%s/sale 50%%d.jpg", file->folder);
    remake(file, "-i color=white:16x16 -frames:v 1 -f mjpeg \"$0\"");
    assert_int_equal(clip_load(&clip, &part, pixels, reason), 0);
    assert_in_range(pixels[0], 250, 255);
}

struct line {
    const char *arguments[8];
    const char *reason; /* part of it; NULL: the line is legal */
};

static const struct line lines[] = {
    {{"--synthetic", "--out", "x"}, NULL},
    {{"--clip", "a.mp4", "--out", "x", "--size", "64x32", "--frames=4"}, NULL},
    {{"--synthetic", "--out", "x", "--mask", "window:5,0"}, NULL},
    {{"--synthetic", "--out", "x", "--scene", "16x8x1", "--scene=8x8x4@2.5:a: b"}, NULL},
    {{"--synthetic", "--out", "x", "--batch", "mixed", "--context", "replicated"}, NULL},
    {{"--synthetic", "--out", "x", "--attention", "spatial-temporal"}, NULL},
    {{"--text", "a.txt", "--out", "x", "--task", "text"}, NULL},
    {{"--out", "x"}, "one of --clip"},
    {{"--clip", "a", "--synthetic", "--out", "x"}, "one of --clip"},
    {{"--synthetic"}, "--out"},
    {{"--synthetic", "--out", "x", "--size", "64x33"}, "multiples of 8"},
    {{"--synthetic", "--out", "x", "--size", "64"}, "--size cannot be \"64\""},
    {{"--synthetic", "--out", "x", "--frames", "3"}, "multiple of 2"},
    {{"--synthetic", "--out", "x", "--heads", "5"}, "multiple of the number of heads"},
    {{"--synthetic", "--out", "x", "--steps", "-1"}, "--steps cannot be \"-1\""},
    {{"--synthetic", "--out", "x", "--steps", "9x"}, "--steps cannot be \"9x\""},
    {{"--synthetic", "--out", "x", "--lr", "nan"}, "--lr cannot be \"nan\""},
    {{"--synthetic", "--out", "x", "--mask", "window:5"}, "--mask cannot be"},
    {{"--synthetic", "--out", "x", "--attention", "none"}, "--attention cannot be"},
    {{"--synthetic", "--out", "x", "--attention=spatial-temporal", "--layers=1"}, "2 layers"},
    {{"--synthetic", "--out", "x", "--attention=spatial-temporal", "--mask=causal"},
     "leave --mask"},
    {{"--text=a", "--out=x", "--task=text", "--attention=spatial-temporal"}, "needs a video"},
    {{"--synthetic", "--out", "x", "--nonfinite", "maybe"}, "--nonfinite cannot be"},
    {{"--synthetic", "--out", "x", "--placement", "measured", "--split", "heads"}, NULL},
    {{"--synthetic", "--out", "x", "--placement", "best"}, "--placement cannot be"},
    {{"--synthetic", "--out", "x", "--split", "tokens"}, "--split cannot be"},
    {{"--synthetic", "--out", "x", "--save", "y", "--save-every", "5"}, NULL},
    {{"--synthetic", "--out", "x", "--resume", "y", "--wire", "int8"}, NULL},
    {{"--synthetic", "--out", "x", "--save-every", "5"}, "needs --save FILE"},
    {{"--synthetic", "--out", "x", "--checkpoint", "y", "--save-every", "5"}, NULL},
    {{"--synthetic", "--out", "x", "--checkpoint", "y", "--resume", "z"}, "replaces --save"},
    {{"--out", "x", "--text", "a.txt", "--task", "text", "--tokens=1"}, "nothing to predict"},
    {{"--synthetic", "--out", "x", "--wire", "int4"}, "--wire cannot be"},
    {{"--synthetic", "--out", "x", "--stepps", "9"}, "--stepps is not an option"},
    {{"--synthetic", "--out"}, "--out needs a value"},
    {{"--synthetic", "--out", "x", "--scene", "16x8"}, "--scene cannot be"},
    {{"--synthetic", "--out", "x", "--scene", "16x8x2 a"}, "--scene cannot be"},
    {{"--synthetic", "--out", "x", "--scene", "16x8x2@-1"}, "--scene cannot be"},
    {{"--synthetic", "--out", "x", "--scene", "16x9x2"}, "multiples of 8"},
    {{"--synthetic", "--out", "x", "--batch", "all"}, "--batch cannot be"},
    {{"--synthetic", "--out", "x", "--task", "sound"}, "--task cannot be"},
    {{"--synthetic", "--out", "x", "--task", "text"}, "needs --text"},
    {{"--out", "x", "--text", "a.txt"}, "--task text"},
    {{"--out", "x", "--text", "a.txt", "--task", "text", "--mask=full"}, "nothing to predict"},
    {{"--out", "x", "--text", "a.txt", "--task", "text", "--frames=8"}, "no size, frames"},
    {{"--synthetic", "--out", "x", "stray"}, "\"stray\" belongs to no option"},
    {{"--synthetic", "--out", "x", "--frames", "131072", "--size", "4096x4096"}, "tokens"},
};

static void command_lines_are_taken_or_refused_with_the_reason(void **state)
{
    (void)state;
    for (size_t i = 0; i < sizeof(lines) / sizeof(*lines); i++) {
        struct options options;
        char reason[OPTIONS_REASON_BYTES] = "";
        char *argv[10] = {(char *)"seqsync-trainer"};
        enum options_outcome outcome;
        int argc = 1;

        for (int j = 0; j < 8 && lines[i].arguments[j]; j++) {
            argv[argc++] = (char *)(uintptr_t)lines[i].arguments[j];
        }
        outcome = options_parse(&options, argc, argv, reason);
        if (outcome != (lines[i].reason ? OPTIONS_USAGE : OPTIONS_RUN) ||
            (lines[i].reason && !strstr(reason, lines[i].reason))) {
            fail_msg("line %zu: outcome %d, \"%s\"", i, outcome, reason);
        }
    }
}

static void values_arrive_where_they_belong(void **state)
{
    const char *const argv[] = {
        "t",       "--synthetic", "--out",    "o", "--size",  "64x32", "--frames", "6",
        "--width", "96",          "--layers", "2", "--heads", "4",     "--lr",     "0.5",
        "--seed",  "77",          "--warmup", "3", "--steps", "9",     "--mask",   "window:5,2"};
    struct options options;
    char reason[OPTIONS_REASON_BYTES];

    (void)state;
    assert_int_equal(
        options_parse(&options, sizeof(argv) / sizeof(*argv), (char **)(uintptr_t)argv, reason),
        OPTIONS_RUN);
    assert_int_equal(options.scene_count, 1);
    assert_int_equal(scene_grid(options.scenes).t, 3);
    assert_int_equal(scene_grid(options.scenes).h, 4);
    assert_int_equal(scene_grid(options.scenes).w, 8);
    assert_false(options.shape.context);
    assert_int_equal(options.shape.width, 96);
    assert_int_equal(options.shape.layers, 2);
    assert_int_equal(options.shape.heads, 4);
    assert_true(options.optimizer.rate == 0.5);
    assert_int_equal(options.seed, 77);
    assert_int_equal(options.optimizer.warmup, 3);
    assert_int_equal(options.optimizer.steps, 9);
    assert_int_equal(options.mask, SEQSYNC_MASK_WINDOW);
    assert_int_equal(options.window_left, 5);
    assert_int_equal(options.window_right, 2);
}

static void scene_says_size_length_start_and_caption(void **state)
{
    struct scene scene;

    (void)state;
    assert_true(scene_parse(&scene, "32x16x6@1.5:two: birds"));
    assert_int_equal(scene_grid(&scene).t, 3);
    assert_int_equal(scene_grid(&scene).h, 2);
    assert_int_equal(scene_grid(&scene).w, 4);
    assert_true(scene.start_seconds == 1.5);
    assert_string_equal(scene.caption, "two: birds");
    assert_true(scene_parse(&scene, "8x8x1"));
    assert_int_equal(scene_grid(&scene).t, 1);
    assert_string_equal(scene.caption, "");
}

static void expect_document(const struct document *document, const char *text)
{
    assert_int_equal(document->count, strlen(text));
    assert_memory_equal(document->bytes, text, strlen(text));
}

/* Empty lines around and between documents are no part of them. */
static void every_sixteenth_document_is_held_out(void **state)
{
    struct file *file = *state;
    FILE *out = fopen(file->path, "w");
    struct corpus corpus;

    fputs("\n\n", out);
    for (int i = 1; i <= 33; i++) {
        fprintf(out, "document %d\nof 33%s", i, i % 3 ? "\n\n" : "\n\n\n\n");
    }
    fclose(out);
    assert_int_equal(corpus_read(&corpus, file->path), 0);
    assert_int_equal(corpus.training.count, 31);
    assert_int_equal(corpus.held_out.count, 2);
    expect_document(&corpus.training.items[0], "document 1\nof 33");
    expect_document(&corpus.training.items[15], "document 17\nof 33");
    expect_document(&corpus.training.items[30], "document 33\nof 33");
    expect_document(&corpus.held_out.items[0], "document 16\nof 33");
    expect_document(&corpus.held_out.items[1], "document 32\nof 33");
    corpus_deinit(&corpus);
}

/* How a file of 32 documents is spelled. */
struct spelling {
    const char *head, *before, *line_end, *after, *between, *tail;
};

static int spelled_read(const struct file *file, const struct spelling *s, struct corpus *corpus)
{
    FILE *out = fopen(file->path, "w");

    fputs(s->head, out);
    for (int i = 1; i <= 32; i++) {
        fprintf(out, "%sdocument %d%s of 32%s%s", s->before, i, s->line_end, s->after,
                i < 32 ? s->between : s->tail);
    }
    fclose(out);
    return corpus_read(corpus, file->path);
}

static void every_spelling_gives_the_same_documents(void **state)
{
    static const struct spelling spellings[] = {
        {"", "", "\n", "", "\n\n", "\n"},
        {"\xef\xbb\xbf", "", "\r\n", "", "\r\n\r\n", ""},
        {"", "", "\r", "", "\r\r", "\r"},
        {"", "", "\r\n", "", "\r\n\r\n", "\r\n"},
        {" \n", "", "\n", "", "\n \t\n", "\n "},
        {"", "{\"text\": \"", "\\n", "\"}", "\n", "\n"},
        {"{\"text\": null}\r\n", "{\"id\": 1e3, \"Text\": \"", "\\n", "\"}", "\r\n\r\n", ""},
        {"[\n", " {\n  \"text\": \"", "\\u000a", "\"\n }", ",\n", "\n]\n"},
    };
    uint64_t digest = 0;

    for (size_t i = 0; i < sizeof(spellings) / sizeof(*spellings); i++) {
        struct corpus corpus;

        assert_int_equal(spelled_read(*state, &spellings[i], &corpus), 0);
        assert_int_equal(corpus.training.count, 30);
        expect_document(&corpus.training.items[0], "document 1\n of 32");
        expect_document(&corpus.held_out.items[1], "document 32\n of 32");
        digest = i ? digest : corpus_digest(&corpus);
        assert_int_equal(corpus_digest(&corpus), digest);
        corpus_deinit(&corpus);
    }
}

static void documents_that_begin_with_a_brace_stay_plain_text(void **state)
{
    static const struct spelling code = {"", "{\"a\": \"", "", "\"}", "\n\n", "\n"};
    struct corpus corpus;

    assert_int_equal(spelled_read(*state, &code, &corpus), 0);
    expect_document(&corpus.training.items[0], "{\"a\": \"document 1 of 32\"}");
    corpus_deinit(&corpus);
}

static int text_read(const struct file *file, const char *text, struct corpus *corpus)
{
    FILE *out = fopen(file->path, "w");

    fputs(text, out);
    fclose(out);
    return corpus_read(corpus, file->path);
}

static void end_of_one_long_document_is_held_out(void **state)
{
    struct corpus corpus;

    assert_int_equal(text_read(*state, "A single document of 32+ bytes: caf\xc3\xa9.\n", &corpus),
                     0);
    assert_int_equal(corpus.training.count, 1);
    assert_int_equal(corpus.held_out.count, 1);
    expect_document(&corpus.training.items[0], "A single document of 32+ bytes: caf");
    expect_document(&corpus.held_out.items[0], "\xc3\xa9.");
    corpus_deinit(&corpus);
}

static void unusable_text_is_refused_with_its_cause(void **state)
{
    static const char *const cases[][2] = {
        {"", "nothing to predict"},
        {"a\n\nb\n\nc\n", "nothing to predict"},
        {"{\"content\": \"abc\"}\n", "line 1 has no string under the JSON key \"text\""},
        {"{\"text\": \"abc\"}\n\n{\"text\": 5}\n", "line 3 has no string"},
        {"[{\"text\": \"abc\"}, 5]", "record 2 has no string"},
        {"{}\n{\"text\": \"abc\"}\n", "line 1 has no string"},
        {"# export\n{\"text\": \"abc\"}\n", "line 1 is not valid JSON"},
        {"{\"text\": \"a\\nb\"}\n{\"text\": \"ab", "line 2 is not valid JSON"},
        {"{\"text\": \"gr\xfcn\"}\n", "iconv -f ENCODING -t UTF-8"},
    };
    const struct file *file = *state;
    struct corpus corpus;

    for (size_t i = 0; i < sizeof(cases) / sizeof(*cases); i++) {
        assert_true(text_read(file, cases[i][0], &corpus) < 0);
        assert_non_null(strstr(corpus.error, cases[i][1]));
    }
    assert_int_equal(corpus_read(&corpus, "/nonexistent"), -ENOENT);
    assert_int_equal(corpus_read(&corpus, "/dev/zero"), -EINVAL);
    assert_int_equal(corpus_read(&corpus, file->folder), -EINVAL);
}

static uint64_t digest_of(const char *path)
{
    uint64_t digest;

    assert_int_equal(digest_file(path, &digest), 0);
    return digest;
}

/* The last byte of the last piece, and a size that no piece shows. */
static void digest_tells_files_apart(void **state)
{
    struct file *file = *state;
    const uint64_t clip = digest_of(file->path);
    FILE *out = fopen(file->path, "r+");
    uint64_t digest;
    int last;

    assert_int_equal(digest_of(file->path), clip);
    fseek(out, -1, SEEK_END);
    last = fgetc(out);
    fseek(out, -1, SEEK_END);
    fputc(last ^ 1, out);
    fclose(out);
    assert_int_not_equal(digest_of(file->path), clip);
    assert_int_equal(truncate(file->path, 100 << 20), 0);
    digest = digest_of(file->path);
    assert_int_equal(truncate(file->path, (100 << 20) + 1), 0);
    assert_int_not_equal(digest_of(file->path), digest);
    assert_int_equal(digest_of(file->folder), 0);
    assert_int_equal(digest_file("/nonexistent", &digest), -ENOENT);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        TEST(clip_is_cut_into_patches),
        TEST(clip_begins_where_it_is_told_to),
        TEST(first_frame_may_take_as_long_as_the_video_plays_before_it),
        TEST(image_is_one_frame_behind_another_scene),
        cmocka_unit_test(each_rank_keeps_what_the_whole_has_in_its_place),
        cmocka_unit_test(rank_without_tokens_decodes_nothing),
        cmocka_unit_test(missing_file_is_named),
        TEST(file_that_is_no_video_is_refused),
        TEST(damaged_frame_is_refused),
        TEST(clip_that_ends_early_says_after_how_many_frames),
        TEST(missing_ffmpeg_is_named),
        TEST(clip_of_another_aspect_ratio_is_cropped),
        TEST(repeated_frames_draw_a_warning),
        TEST(stream_copied_cut_of_an_open_gop_is_accepted),
        TEST(percent_sign_in_an_image_name_is_no_pattern),
        cmocka_unit_test(command_lines_are_taken_or_refused_with_the_reason),
        cmocka_unit_test(values_arrive_where_they_belong),
        cmocka_unit_test(scene_says_size_length_start_and_caption),
        TEST(every_sixteenth_document_is_held_out),
        TEST(every_spelling_gives_the_same_documents),
        TEST(documents_that_begin_with_a_brace_stay_plain_text),
        TEST(end_of_one_long_document_is_held_out),
        TEST(unusable_text_is_refused_with_its_cause),
        TEST(digest_tells_files_apart),
    };

    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
